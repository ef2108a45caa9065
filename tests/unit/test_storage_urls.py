"""A storage URL with credentials is rejected without revealing them."""

import pytest

from launcher.common.errors import UsageError
from launcher.settings import resolve_settings


@pytest.mark.parametrize(
    "url",
    [
        "s3://key:hush@bucket/a",
        "s3://key:hush/more@bucket/a",
        "s3://key:hush\N{FULLWIDTH COMMERCIAL AT}bucket/a",
        "s3://key:se[hush]x@bucket/a",
    ],
)
def test_credentials_are_rejected_and_not_printed(url):
    with pytest.raises(UsageError, match="key or password") as error:
        resolve_settings({"storage": url}, {})

    assert "hush" not in str(error.value)


@pytest.mark.parametrize("url", ["s3://bucket/me@example", "abfs://container@account.dfs.core.windows.net/a"])
def test_an_at_sign_alone_is_not_a_credential(url):
    assert resolve_settings({"storage": url}, {}).storage == url
