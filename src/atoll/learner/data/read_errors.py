"""Names a file that cannot be read, and distinguishes damage from trouble with reaching the file (R49)."""

import errno
import re
from http import HTTPStatus

from atoll.errors import DataError, DataUnreachableError
from atoll.protocol.data_messages import FILE_TEXT_MAX
from atoll.protocol.validation import one_line

DAMAGE_ERRNOS = {errno.ENOENT, errno.EINVAL, errno.EISDIR}
"""A missing file counts as damaged. EINVAL comes from seeking to an offset that a damaged header names."""
ENVIRONMENT_ERRORS = (ConnectionError, TimeoutError, PermissionError, MemoryError, ImportError)
NETWORK_PACKAGES = re.compile(
    r"aiohttp|azure|(aio)?boto|gcsfs|google\.(api_core|auth|cloud)|grpc|http|huggingface_hub|obstore|requests|s3fs"
    r"|socket|ssl|urllib"
)
NETWORK_TEXTS = re.compile(
    r"AWS Error|google::cloud|exit -?\d+ \(read\)|(permission|access).?denied|timed out|deadline.exceeded|forbidden"
    r"|unauthorized|unauthenticated|unavailable|connection (reset|refused|closed|aborted)",
    re.IGNORECASE,
)
"""Arrow, ArrayRecord and WebDataset's pipes report such errors only as text."""
MISSING_STATUSES = (HTTPStatus.NOT_FOUND, HTTPStatus.GONE)
MISSING_TEXTS = re.compile(r"\b(NoSuchKey|NO_SUCH_KEY|BlobNotFound)\b|An error occurred \(404\)")
"""The clients of buckets name a missing object in these ways."""
URL_SECRETS = re.compile(r"\?\S+|(?<=://)[^/\s]*@")


def is_damage(error: BaseException) -> bool:
    """Return whether the file itself is at fault, rather than the network, the permissions or this machine."""
    chain = _chain_of(error)
    return any(map(_is_missing_on_server, chain)) or not any(map(_is_access_error, chain))


def may_be_outage(error: BaseException) -> bool:
    """Return whether a file was not even reached. Missing files count, because a disk may be unmounted."""
    return any(
        isinstance(cause, FileNotFoundError) or _is_missing_on_server(cause) or _is_access_error(cause)
        for cause in _chain_of(error)
    )


def _is_missing_on_server(error: BaseException) -> bool:
    response = getattr(error, "response", error)
    for name in ("status_code", "status", "code"):  # Each HTTP client has its own name.
        status = getattr(response, name, None)
        if isinstance(status, int):
            return status in MISSING_STATUSES
    return MISSING_TEXTS.search(str(error)) is not None


def _is_access_error(error: BaseException) -> bool:
    if isinstance(error, ENVIRONMENT_ERRORS):
        return True
    if any(NETWORK_PACKAGES.match(kind.__module__) for kind in type(error).__mro__):
        return True
    if isinstance(error, OSError) and error.errno is not None:
        return error.errno not in DAMAGE_ERRNOS
    return NETWORK_TEXTS.search(str(error)) is not None


def _chain_of(error: BaseException | None) -> list[BaseException]:
    """Return an error and its causes. For example, fsspec turns a refused connection into FileNotFoundError."""
    chain: list[BaseException] = []
    while error is not None and error not in chain:
        chain.append(error)
        error = error.__cause__ or error.__context__
    return chain


def public_label(label: str) -> str:
    """Return only a file's folder and name, for other sites to see. The rest of a URL or a command may hold secrets."""
    if label.startswith("pipe:"):
        paths = re.findall(r"\w+://[^\s'\"]+|[^\s'\"]+\.t(?:ar|gz)\b", label)
        label = paths[0] if paths else ""
    last_parts = URL_SECRETS.sub("", label).split("/")[-2:]
    return one_line("/".join(last_parts))[-FILE_TEXT_MAX:] or "a file without a name"


def public_error(error: BaseException) -> str:
    """Return one short line about an error, without secrets."""
    text = str(error)
    if error.args and isinstance(error.args[0], str) and not isinstance(error, UnicodeError):
        text = error.args[0]  # WebDataset appends its stream and its URL to the arguments.
    if text.startswith("Caught "):  # A loader's worker sends its whole traceback.
        text = text.strip().rpartition("\n")[2].removeprefix(f"{type(error).__name__}: ")
    text = re.sub(r"^\(\(.*: (?=exit )| @ <.*", "", text)  # It also quotes the command of a pipe.
    line = one_line(f"{type(error).__name__}: {URL_SECRETS.sub('', text)}")
    return line[:FILE_TEXT_MAX].rstrip(":. ")


def unreadable_source(label: str, error: BaseException) -> DataError:
    """Return the error for a source of which no file works, so that no batch can be made."""
    cause = f"cannot read {public_label(label)} ({public_error(error)}), nor any other file that was tried"
    if may_be_outage(error):
        return DataUnreachableError(f"{cause}; check the paths, the network and the permissions")
    return DataError(f"{cause}; check the files, and the code that reads them")
