from pathlib import Path

URL = Path(__file__).with_name("url.txt").read_text().strip()
