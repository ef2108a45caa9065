"""The setup of a rank with the recipes' version of torch."""


def test_rank_is_bound_to_numa_node_of_its_gpu(monkeypatch):
    from tests.support.numa import assert_rank_binds_to_numa_node_of_its_gpu

    assert_rank_binds_to_numa_node_of_its_gpu(monkeypatch)
