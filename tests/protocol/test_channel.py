"""Addresses and tokens."""

from __future__ import annotations

import pytest

from atoll.errors import ConfigError
from atoll.protocol import channel


@pytest.mark.parametrize(
    ("text", "pair"),
    [("127.0.0.1:7700", ("127.0.0.1", 7700)), ("[::1]:0", ("::1", 0)), ("host.example:1", ("host.example", 1))],
)
def test_address__there_and_back(text: str, pair: tuple[str, int]) -> None:
    assert channel.parse_address(text) == pair
    assert channel.format_address(*pair) == text


WRONG = ("", "7700", ":7700", "host:", "host:x", "host:70000", "::1:7700", "h:-1", "h:²", "h:٣٣", "h: 7", "h:7_0")


@pytest.mark.parametrize("text", WRONG)
def test_address__that_is_none__is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match=r"^address=.* must be HOST:PORT"):
        channel.parse_address(text)
    with pytest.raises(ConfigError, match=r"^listen=.* must be HOST:PORT"):
        channel.parse_address(text, "listen")


def test_listening__for_others_without_a_token__is_refused() -> None:
    channel.check_listening("127.0.0.1", "")
    channel.check_listening("0.0.0.0", "secret")
    with pytest.raises(ConfigError, match="needs a token"):
        channel.check_listening("0.0.0.0", "")


def test_token_in__finds_only_a_bearer_token() -> None:
    assert channel.token_in(channel.credentials_of("t")) == "t"
    for metadata in (None, (), [("authorization", "t")], [("authorization", b"Bearer t")], [("other", "Bearer t")]):
        assert channel.token_in(metadata) == ""
