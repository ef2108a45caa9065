"""Print one line about the skipped tests of several pytest runs: `python -m tests.skip_summary JUNIT.xml ...`."""

import sys
from collections import Counter
from xml.etree import ElementTree as ET


def summarize(reports: list[str]) -> str:
    reasons = Counter(skipped.get("message") for report in reports for skipped in ET.parse(report).iter("skipped"))
    if not reasons:
        return "No test was skipped."
    return "Skipped tests: " + "; ".join(f"{count} ({reason})" for reason, count in reasons.most_common())


if __name__ == "__main__":
    print(summarize(sys.argv[1:]))
