import sys

from build_url import URL

print(URL)
sys.exit(len(sys.argv) - 1)
