"""Which site a token or a learner belongs to (R35).

The learners of a site are named NAME@SITE. So two sites never compete for a name, every tape line shows the site of its
session, and syncer and shards can check a name without remembering who used it first.
"""

import re

from atoll.common.limits import SITE_PATTERN

OWNER = "owner"
"""Site of the ticket in the run's directory. Its learners have plain names."""
SITE_TOKEN = re.compile(rf"site/({SITE_PATTERN})/.+")
LOCAL_TICKET = re.compile(r"local-[0-9a-f]{8}-[0-9a-f]{8}")
"""Name of the ticket that an `atoll run` gives its own scripts. They belong to the owner, so they have plain names."""
LOCAL_TOKEN = re.compile(rf"({LOCAL_TICKET.pattern})/.+")


def site_token(site: str, secret: str) -> str:
    """Return the token of a site."""
    return f"site/{site}/{secret}"


def site_of_token(token: str) -> str:
    """Return the site that a token claims to belong to."""
    found = SITE_TOKEN.fullmatch(token)
    return found[1] if found else OWNER


def ticket_of_token(token: str) -> str:
    """Return the name of the ticket that a token claims to belong to: that of its site, or a local one."""
    found = LOCAL_TOKEN.fullmatch(token)
    return found[1] if found else site_of_token(token)


def is_owners_ticket(name: str) -> bool:
    """Return whether the learners with this ticket belong to the owner."""
    return name == OWNER or LOCAL_TICKET.fullmatch(name) is not None


def name_at(name: str, site: str) -> str:
    """Return the name under which a learner of this site appears in the run."""
    return name if site == OWNER else f"{name}@{site}"


def voter_of(name: str) -> str:
    """Return the voter that a learner belongs to when the syncer looks for faulty work.

    A site's learners share one vote, so it cannot outvote others by adding learners (R42).
    Learners with the run's own ticket are trusted, and have one vote each.
    """
    _, at_sign, site = name.partition("@")
    return f"@{site}" if at_sign else name


def site_of_name(name: str) -> str:
    """Return the site of a learner."""
    return name.partition("@")[2] or OWNER
