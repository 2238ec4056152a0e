"""Checks the links, anchors and pictures of a built book. Argument: its folder."""

import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, file):
        super().__init__()
        self.anchors = set()
        self.links = []
        self.feed(file.read_text(encoding="utf-8"))

    def handle_starttag(self, tag, attributes):
        for name, value in attributes:
            if name == "id":
                self.anchors.add(value)
            elif name in ("href", "src") and tag != "base":
                self.links.append(urlsplit(value))


def is_dead(link, file, book, pages):
    if link.scheme:
        return False
    target = (file.parent / unquote(link.path)).resolve() if link.path else file
    if target in pages and link.fragment:
        return unquote(link.fragment) not in pages[target].anchors
    return not (target.is_file() and target.is_relative_to(book))


def main():
    book = Path(sys.argv[1]).resolve()
    pages = {file: Page(file) for file in sorted(book.rglob("*.html"))}
    links = [(file, link) for file, page in pages.items() for link in page.links]
    if not links:
        sys.exit(f"{book} has no book")

    dead = [f"{file.relative_to(book)}: {link.geturl()}" for file, link in links if is_dead(link, file, book, pages)]
    if dead:
        sys.exit("\n".join(["dead links:", *dead]))
    print(f"{len(links)} links of {len(pages)} pages are right: {book}/index.html")


main()
