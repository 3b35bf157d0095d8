"""crawl.py URL FOLDER: saves a page of a node, and the pages within three links of it, as the suite's administrator."""

import html
import re
import sys
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urljoin
from urllib.request import Request, urlopen

start, folder = sys.argv[1], Path(sys.argv[2])
folder.mkdir()
depths = {start: 0}
pending = [start]
for number, url in enumerate(pending):
    try:
        page = urlopen(Request(url, headers={"x-admin": "of-this-suite"}), timeout=60).read()
    except HTTPError as error:
        if url == start:
            raise
        page = error.read()
    (folder / str(number)).write_bytes(page)
    # The pages at the top lead to other builds.
    for path in re.findall(r'href="(/\w[^"#]*)', page.decode(errors="replace")):
        link = urljoin(start, html.unescape(path))
        if link not in depths and depths[url] < 3 and path.count("/") > 1:
            depths[link] = depths[url] + 1
            pending.append(link)
