"""`launcher assets --tasks` on NFS, where each node caches the queue's folders."""

from __future__ import annotations

import pytest

from tests.nfs.cluster import NfsCluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(1200)
WORKERS = 2
IMPORT = "launcher assets --tokenizer tokenizer --text raw/*"
WRITE_INPUTS = """
from pathlib import Path
from tests.support.text_shards import write_shards, write_tokenizer
write_shards(Path("raw"), 24, 300)
write_tokenizer(Path("tokenizer"))
"""


def test_import_continues_beside_leftover_array_and_equals_local_import(cluster: NfsCluster) -> None:
    cluster.write("write_inputs.py", WRITE_INPUTS)
    cluster.run(f"python write_inputs.py && {IMPORT} --name local")

    pid = cluster.run(f"{IMPORT} --name web --tasks 2 >import.log 2>&1 & echo $!")
    eventually(lambda: "submitted job" in cluster.run("cat import.log"), 300, "the job is submitted")
    cluster.run(f"kill -KILL {pid}")
    find_results = "find outputs/assets/web -path '*/done/*.idx' 2>/dev/null"
    eventually(lambda: cluster.run(find_results, check=False), 300, "a task finishes a file")
    cluster.run("scancel --me --batch --signal=STOP")

    output = cluster.run(f"{IMPORT} --name web --tasks 2")
    assert "submitted job" in output
    assert " of 24: " not in output, "the leftover array's files should be kept"
    assert cluster.run("diff -r outputs/assets/local outputs/assets/web") == ""
