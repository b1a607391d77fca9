"""Hook of MkDocs: the README is the home page, and files that pages link to become part of the site."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files

ROOT = Path(__file__).parent.parent
LINK = re.compile(r"\]\((?:\.\./)*((?:benchmarks|examples|src|tests)/[^)#]+)[^)]*\)")
EXAMPLE_FILES = [f"examples/pretraining/{name}" for name in ("recipes.py", "on_cpu.py", "atoll-syncer.service")]
"""The files that only the example's own page links to."""


def on_files(files: Files, config: Any) -> None:
    """Add the top-level pages, two pages on benchmarks and each linked file. MkDocs reports links to missing files."""
    for page in ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"):
        files.append(File.generated(config, page, abs_src_path=str(ROOT / page)))
    linked = {path for page in files.documentation_pages() for path in LINK.findall(page.content_string)}
    for path in sorted(linked | {"benchmarks/README.md", "benchmarks/paper/README.md", *EXAMPLE_FILES}):
        if (ROOT / path).is_file():
            files.append(File.generated(config, path, abs_src_path=str(ROOT / path)))


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Correct links: in the site, all pages and files are below one folder."""
    if not page.file.src_uri.startswith("benchmarks/"):  # These pages keep their depth.
        markdown = re.sub(r"\]\(\.\./\.\./(?!(?:\.\./)*docs/)", "](../", markdown)
    return re.sub(r"(\]\((?:\.\./)*)docs/", r"\1", markdown)
