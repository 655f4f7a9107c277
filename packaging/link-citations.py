"""Links citations such as docs/semantics.md in a book's API references to the book's pages.

The sources cite paths, because those also work in an editor and in an installed package.
"""

import os
import re
import sys
from pathlib import Path

# The lookahead excludes the attributes of a tag.
CITATION = re.compile(r"\bdocs/([\w/-]+)\.md\b(?![^<>]*>)")


def link(page, book):
    root = Path(os.path.relpath(book, page.parent)).as_posix()
    text = page.read_text(encoding="utf-8")
    page.write_text(CITATION.sub(rf'<a href="{root}/\1.html">\g<0></a>', text), encoding="utf-8")


if __name__ == "__main__":
    book = Path(sys.argv[1])
    for page in book.glob("api/**/*.html"):
        link(page, book)
