"""Tests of parsing a dataset mix and assigning samples to its datasets."""

from __future__ import annotations

from collections import Counter
from fractions import Fraction

import pytest

from launcher.data.mix import locate_sample, parse_mix, parse_validation_sets, samples_per_dataset


def test_parse_mix_treats_single_dataset_as_mix_with_full_share() -> None:
    (entry,) = parse_mix("c4")
    assert (entry.name, entry.path, int(entry.share)) == ("c4", "./outputs/assets/c4", 1)
    assert parse_mix("c4=0.7", "folder")[0].path == "folder", "with a dataset path, the name may contain any character"


def test_parse_mix_rejects_mix_combined_with_dataset_path() -> None:
    with pytest.raises(ValueError, match="dataset_path"):
        parse_mix("c4=0.7,mine=0.3", "folder")


def test_parse_mix_normalizes_weights_regardless_of_order() -> None:
    entries = parse_mix("mine=1, c4=3,data/other=0.5")
    assert [(entry.path, entry.share) for entry in entries] == [
        ("./outputs/assets/c4", Fraction(2, 3)),
        ("data/other", Fraction(1, 9)),
        ("./outputs/assets/mine", Fraction(2, 9)),
    ]
    assert entries == parse_mix("data/other=0.5,c4=3,mine=1")


@pytest.mark.parametrize(
    "text", ["c4=0.7,mine", "c4=", "=1", "c4=-1", "c4=0", "c4=0.7,", "c4=1,c4=2", "c4=nan", "c4=1e9999"]
)
def test_parse_mix_rejects_invalid_weights_and_duplicates(text: str) -> None:
    with pytest.raises(ValueError, match=r"such as c4=0.7,mine=0.3|listed twice"):
        parse_mix(text)


@pytest.mark.parametrize("weights", ["a=1", "a=0.7,b=0.3", "a=1,b=1,c=1", "a=0.001,b=5,c=0.3,d=2"])
def test_dataset_mix_locates_each_sample_once_and_keeps_dataset_shares(weights: str) -> None:
    shares = [entry.share for entry in parse_mix(weights)]
    locations = [locate_sample(position, shares) for position in range(5000)]
    count = Counter(dataset for dataset, _ in locations)

    for dataset, share in enumerate(shares):
        assert [sample for index, sample in locations if index == dataset] == list(range(count[dataset]))
        assert abs(count[dataset] - 5000 * share) < len(shares)
        assert samples_per_dataset(5000, shares)[dataset] == count[dataset]
        count_in_window = sum(index == dataset for index, _ in locations[1234:2234])
        assert abs(count_in_window - 1000 * share) <= len(shares)
    assert locate_sample(10**12, shares)[1] <= 10**12, "a large position must be located without iterating"


def test_parse_validation_sets_accepts_names_and_rejects_weights_and_duplicates() -> None:
    assert [entry.name for entry in parse_validation_sets("web, mine")] == ["web", "mine"]
    assert parse_validation_sets("web,mine", "folder")[0].path == "folder"
    for text in "web=1", "web,web", "web,":
        with pytest.raises(ValueError, match="invalid or duplicate validation set"):
            parse_validation_sets(text)


def test_parse_mix_rejects_dataset_list_without_weights_and_shows_example() -> None:
    with pytest.raises(ValueError, match=r"each dataset in a mix requires a weight, for example c4=1,mine=1"):
        parse_mix("c4, mine")
