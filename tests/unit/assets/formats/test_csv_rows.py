"""A table is read exactly or rejected, and an ordinary one is never rejected."""

from __future__ import annotations

import csv
import io
import random
from pathlib import Path

import pytest

from launcher.assets.formats import csv_rows
from launcher.common.errors import UsageError

WORDS = ["the", "ferry,", "leaves", "at", "noon", "we", "took", "a", "train", "home", "late"]
TITLES = [
    "Reviews\n",
    "Reviews,,\n,,\n",
    "sep=,\n",
    "Reviews, spring 2024\n",
    '"Reviews, all"\n',
    "Exported on,2026-10-01\n",
    "Reviews\nExported on,2026-10-01\n",
    "Reviews\nExported by,Anna\n\n",
    "Reviews\nExported on,2026-10-01\nRows,12\n\n",
]


def read(content):
    """Return the texts and the reasons for skipped rows, without the note on a title."""
    records = csv_rows.read_csv_records(io.StringIO(content, newline=""), Path("a.csv"), "text")
    return [text for _, text in records if isinstance(text, str) or not text.is_title]


def written(rows, delimiter=","):
    output = io.StringIO()
    csv.writer(output, delimiter=delimiter, lineterminator="\n").writerows(rows)
    return output.getvalue()


def sentences(rng, least, most):
    return [" ".join(rng.choices(WORDS, k=rng.randint(3, 9))) + "." for _ in range(rng.randint(least, most))]


def table(rng, names, texts, delimiter=","):
    rows = [{"id": number, "type": rng.choice(["text", "image"]), "by": "Anna"} for number in range(len(texts))]
    cells = [[(row | {"text": text})[name] for name in names] for row, text in zip(rows, texts, strict=True)]
    return written([names, *cells], delimiter)


# -- Generators of a file's content and its texts ----------------------------------------------


def ordinary(rng):
    endings = ["", ", text, more", "\nOne more.", ' "so"', "; text; x"]
    texts = [text + rng.choice(endings) for text in sentences(rng, 1, 60)]
    return table(rng, rng.sample(["text", "id", "type"], 3), texts, rng.choice(",;\t|")), texts


def titled(rng):
    names = ["text", *rng.sample(["id", "by"], rng.randint(0, 2))]
    rng.shuffle(names)
    texts = sentences(rng, 1, 50)
    return rng.choice(TITLES) + table(rng, names, texts), texts


def header_inside_a_quoted_cell(rng):
    texts = [f"{text}\nThe end." for text in sentences(rng, 5, 120)]
    line = rng.choice(["    text, label = row", "text, but not more", "id,text", "text"])
    texts[rng.randrange(len(texts))] = f"def f(row):\n{line}\n    return 1, 2"
    return table(rng, ["text"], texts), texts


def unquoted_tsv(rng, columns=("id", "path")):
    texts = sentences(rng, 20, 300)
    for _ in range(rng.randint(1, 3)):
        first, last = sorted(rng.sample(range(len(texts)), 2))
        texts[first], texts[last] = '"To be', 'or not"'
    names = [rng.choice(columns), *rng.sample(["age", "score"], rng.randint(0, 2))]
    lines = ["\t".join([*names, "text"])]
    for number, text in enumerate(texts):
        age, score = rng.choice(["", "forties"]), rng.choice(["1", "0.5"])
        row = {"id": str(number), "path": f"c{number}.mp3", "age": age, "score": score}
        lines.append("\t".join([*(row[name] for name in names), text]))
    return rng.choice(["\n", "\n\n"]).join(lines) + "\n", texts


def unquoted_tsv_with_optional_columns(rng):
    return unquoted_tsv(rng, ["age"])


def header_as_unquoted_text(rng):
    texts = sentences(rng, 5, 120)
    texts[rng.randrange(len(texts))] = "text, but not more"
    return "\n".join(["text", *texts]), texts


def quoted_tsv_with_code(rng):
    def code():
        return "\n".join(["if a:", *("\t" * rng.randint(0, 2) + "x = 1" for _ in range(rng.randint(1, 12)))])

    texts = [code() for _ in range(rng.randint(1, 30))]
    return table(rng, [*rng.sample(["id", "by"], rng.randint(1, 2)), "text"], texts, "\t"), texts


def joined(rng):
    layouts = [["text"], ["id", "text"], ["text", "id"], ["id", "by", "text"]]
    first, second = sentences(rng, 2, 300), sentences(rng, 2, 50)
    names, other_names = rng.sample(layouts, 2)
    return table(rng, names, first) + table(rng, other_names, second), first + second


def title_that_names_the_field(rng):
    texts = sentences(rng, 1, 50)
    title = rng.choice(["Text\n", "Text,\n", "Text,2026-10-01\n", "Text,Anna\n\n", "Export of id, text, and more\n"])
    return title + table(rng, ["id", "text"], texts), texts


def other_column(rng):
    names = rng.sample(["text", "type", rng.choice(["id", "by"])], 3)
    content = table(rng, names, sentences(rng, 1, 30), rng.choice(",;\t|")).replace("text", "body", 1)
    return content.replace("\n", rng.choice(["\n", "\r\r\n"])), None


@pytest.mark.parametrize("generate", [ordinary, titled, header_inside_a_quoted_cell, unquoted_tsv])
def test_ordinary_table_is_read_exactly(generate):
    rng = random.Random(1)
    for _ in range(200):
        content, texts = generate(rng)
        assert read(content) == texts, content


@pytest.mark.parametrize(
    "generate",
    [
        unquoted_tsv_with_optional_columns,
        header_as_unquoted_text,
        quoted_tsv_with_code,
        joined,
        title_that_names_the_field,
        other_column,
    ],
)
def test_awkward_table_is_read_exactly_or_rejected(generate):
    rng = random.Random(1)
    for _ in range(200):
        content, texts = generate(rng)
        try:
            actual = read(content)
        except UsageError:
            continue
        assert actual == texts, content


@pytest.mark.parametrize(
    ("content", "readings"),
    [
        ("Text\nid,text\n1,One\n", r'line 1 \("Text"\) and line 2 \("id,text"\)'),
        ("id,text\n1,One\ntext,id\nTwo,2\n", r'line 1 \("id,text"\) and line 3 \("text,id"\)'),
        ("kind,content\ntext,Hello\nimage,Bye\n", r'line 1 \("kind,content"\) and line 2 \("text,Hello"\)'),
        ("word\napple\npear\ntext\nplum\n", r'line 1 \("word"\) and line 4 \("text"\)'),
        ('id\ttext\n1\t"One\ntwo"\n2\t"To be\n3\tor not"\n', "line 2 enclose a text, but those from line 4 on"),
        ('id\ttext\tage\n1\t"To be\t3\n2\tor\n3\tnot"\t4\n', "lines 2 to 4 are either one quoted text or 3 rows"),
    ],
)
def test_error_names_both_readings(content, readings):
    with pytest.raises(UsageError, match=readings):
        read(content)


def test_document_that_equals_the_field_is_read():
    assert read("text\ntext\nOne\ntext\nTwo\n") == ["text", "One", "text", "Two"]
    assert read('type;text;id\ntext;"One\nmore";0\n') == ["One\nmore"]


@pytest.fixture
def _small_limit(monkeypatch):
    limit = csv.field_size_limit()
    monkeypatch.setattr(csv_rows, "MAX_CELL_CHARS", 5000)
    yield
    csv.field_size_limit(limit)


@pytest.mark.usefixtures("_small_limit")
@pytest.mark.parametrize("position", [0, 300])
@pytest.mark.parametrize("names", [["text"], ["id", "text"]])
@pytest.mark.parametrize("cell", ["x" * 6000, "A line.\n" * 900, ("x" * 999 + "\n") * 9], ids=["line", "short", "long"])
def test_oversized_cell_is_rejected(position, names, cell):
    with pytest.raises(UsageError, match="exceeds the limit of 5,000 characters"):
        read(table(random.Random(1), names, ["One"] * position + [cell, "Two"]))


@pytest.mark.usefixtures("_small_limit")
def test_unclosed_quote_far_from_the_end_affects_only_its_row():
    first, *others = read('id,text\n1,"To be\n' + "2,One\n" * 2000)
    assert first.is_invalid
    assert others == ["One"] * 2000
