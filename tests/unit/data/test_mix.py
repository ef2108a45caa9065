"""How datasets are mixed."""

from __future__ import annotations

from collections import Counter
from fractions import Fraction

import pytest

from launcher.data.mix import locate_sample, parse_mix, parse_validation_sets, samples_per_dataset


def test_one_dataset_is_a_mix_of_one() -> None:
    (part,) = parse_mix("c4")
    assert (part.name, part.path, int(part.share)) == ("c4", "./outputs/assets/c4", 1)
    assert parse_mix("c4=0.7", "folder")[0].path == "folder", "a name may have any sign"


def test_a_mix_is_not_lost_in_silence() -> None:
    with pytest.raises(ValueError, match="dataset_path"):
        parse_mix("c4=0.7,mine=0.3", "folder")


def test_weights_become_shares_in_any_order() -> None:
    found = parse_mix("mine=1, c4=3,data/other=0.5")
    assert [(part.path, part.share) for part in found] == [
        ("./outputs/assets/c4", Fraction(2, 3)),
        ("data/other", Fraction(1, 9)),
        ("./outputs/assets/mine", Fraction(2, 9)),
    ]
    assert found == parse_mix("data/other=0.5,c4=3,mine=1")


@pytest.mark.parametrize(
    "text", ["c4=0.7,mine", "c4=", "=1", "c4=-1", "c4=0", "c4=0.7,", "c4=1,c4=2", "c4=nan", "c4=1e9999"]
)
def test_a_mistake_is_named(text: str) -> None:
    with pytest.raises(ValueError, match=r"such as c4=0.7,mine=0.3|listed twice"):
        parse_mix(text)


@pytest.mark.parametrize("weights", ["a=1", "a=0.7,b=0.3", "a=1,b=1,c=1", "a=0.001,b=5,c=0.3,d=2"])
def test_every_sample_has_one_place_and_shares_are_kept(weights: str) -> None:
    shares = [part.share for part in parse_mix(weights)]
    found = [locate_sample(position, shares) for position in range(5000)]
    count = Counter(dataset for dataset, _ in found)

    for dataset, share in enumerate(shares):
        assert [sample for one, sample in found if one == dataset] == list(range(count[dataset]))
        assert abs(count[dataset] - 5000 * share) < len(shares)
        assert samples_per_dataset(5000, shares)[dataset] == count[dataset]
        lately = sum(one == dataset for one, _ in found[1234:2234])
        assert abs(lately - 1000 * share) <= len(shares)
    assert locate_sample(10**12, shares)[1] <= 10**12, "a far position takes no longer"


def test_validation_sets_have_no_weights() -> None:
    assert [part.name for part in parse_validation_sets("web, mine")] == ["web", "mine"]
    assert parse_validation_sets("web,mine", "folder")[0].path == "folder"
    for text in "web=1", "web,web", "web,":
        with pytest.raises(ValueError, match="invalid or duplicate validation set"):
            parse_validation_sets(text)


def test_a_list_of_datasets_without_shares_is_refused_with_what_to_write() -> None:
    with pytest.raises(ValueError, match=r"each dataset in a mix requires a weight, for example c4=1,mine=1"):
        parse_mix("c4, mine")
