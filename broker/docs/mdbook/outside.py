"""A preprocessor for mdBook, for the links that leave the book's folder.

Pages link to files by their relative paths, so that they read well as plain files. In the built book:

- The repository's README is the front page.
- Any other page that SUMMARY.md lists, but that lies beside its code, appears below `repository/`.
- A picture from outside is embedded in its page.
- A link to any other file, such as source code, becomes text that has the file's path as its tooltip.
"""

import base64
import json
import mimetypes
import os
import re
import sys
from pathlib import Path

BOOK = Path(__file__).resolve().parents[1]
REPOSITORY = BOOK.parents[1]
# Code is matched first, so that brackets in it do not count as a link.
CODE_OR_LINK = re.compile(
    r"^ *```.*?^ *```$|`[^`\n]+`|(?P<picture>!?)\[(?P<text>[^\[\]]*)\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)\s]*)?\)",
    re.MULTILINE | re.DOTALL,
)
# The README sizes its pictures with HTML.
PICTURE_TAG = re.compile(r'(?P<start><img [^>]*?src=")(?P<path>[^":]+)')


def chapters(items):
    for item in items:
        if "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def path_in_book(file):
    # mdBook copies the first page to index.html, so its links work only if it is in the book's root.
    if file == REPOSITORY / "README.md":
        return Path("README.md")
    if file.is_relative_to(BOOK):
        return file.relative_to(BOOK)
    return "repository" / file.relative_to(REPOSITORY)


def embedded(picture):
    kind, _ = mimetypes.guess_type(picture)
    return f"data:{kind};base64,{base64.b64encode(picture.read_bytes()).decode()}"


def rewrite(link, page, pages):
    if not link["path"]:
        return link[0]
    target = (page.parent / link["path"]).resolve()
    if not target.exists():
        sys.exit(f"{page} links to {link['path']}, which does not exist")

    is_copied = target.is_relative_to(BOOK) and target.is_file() and target.suffix != ".md"
    if target in pages or is_copied:
        path = os.path.relpath(path_in_book(target), path_in_book(page).parent)
        return f"{link['picture']}[{link['text']}]({path}{link['anchor'] or ''})"
    if link["picture"]:
        return f"![{link['text']}]({embedded(target)})"
    return f'<abbr title="In the repository: {target.relative_to(REPOSITORY)}">{link["text"]}</abbr>'


def main():
    _context, book = json.load(sys.stdin)
    pages = {(BOOK / chapter["path"]).resolve(): chapter for chapter in chapters(book["items"])}
    for page, chapter in pages.items():
        chapter["path"] = str(path_in_book(page))
        chapter["content"] = CODE_OR_LINK.sub(lambda link: rewrite(link, page, pages), chapter["content"])
        chapter["content"] = PICTURE_TAG.sub(lambda tag: tag["start"] + embedded(page.parent / tag["path"]), chapter["content"])
    json.dump(book, sys.stdout)


# mdBook first asks whether its renderer is supported. Exit code 0 says yes.
if sys.argv[1:2] != ["supports"]:
    main()
