"""Draws the samples of scripts/soak as one chart for each column, and prints their early and late medians."""

import csv
import sys
from statistics import median

# The disk cache fills during the warm-up.
WARM_UP_MINUTES = 10
COMPARED_MINUTES = 10
WIDTH, HEIGHT, LEFT, GAP = 720, 70, 50, 44

Series = list[tuple[float, float]]


def chart(name: str, series: Series, top: int) -> str:
    end = series[-1][0]
    # A few slow samples must not flatten the rest.
    ceiling = 1.25 * sorted(value for _, value in series)[len(series) * 98 // 100]
    points = " ".join(
        f"{LEFT + minute / end * (WIDTH - LEFT - 10):.0f},{top + HEIGHT * (1 - min(value / ceiling, 1)):.1f}"
        for minute, value in series
    )
    return (
        f'<text x="{LEFT}" y="{top - 8}" font-weight="600">{name}</text>'
        f'<text x="{LEFT - 6}" y="{top + 8}" text-anchor="end">{ceiling:.0f}</text>'
        f'<text x="{LEFT - 6}" y="{top + HEIGHT}" text-anchor="end">0</text>'
        f'<path d="M{LEFT} {top}v{HEIGHT}H{WIDTH - 10}" fill="none" stroke="#c8ccd2"/>'
        f'<polyline points="{points}" fill="none" stroke="#2563eb"/>\n'
    )


def main(samples: str, picture: str) -> None:
    with open(samples, encoding="utf-8") as file:
        names, *rows = csv.reader(file)
    columns = {name: [(float(row[0]), float(row[index])) for row in rows] for index, name in enumerate(names) if index}
    end = float(rows[-1][0])
    height = len(columns) * (HEIGHT + GAP) + 10
    charts = (chart(name, series, 30 + index * (HEIGHT + GAP)) for index, (name, series) in enumerate(columns.items()))
    with open(picture, "w", encoding="utf-8") as file:
        file.write(
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" font-family="sans-serif" '
            f'font-size="12" fill="#333"><rect width="100%" height="100%" fill="#fff"/>\n{"".join(charts)}'
            f'<text x="{LEFT}" y="{height - 6}">0</text>'
            f'<text x="{WIDTH - 10}" y="{height - 6}" text-anchor="end">{end:.0f} minutes</text></svg>\n'
        )
    for name, series in columns.items():
        starts = (min(WARM_UP_MINUTES, end / 2), end - COMPARED_MINUTES)
        early, late = (median(value for minute, value in series if 0 <= minute - start <= COMPARED_MINUTES) for start in starts)
        print(f"{name:>14}: {early:.0f} after the warm-up, {late:.0f} at the end")


if __name__ == "__main__":
    main(*sys.argv[1:])
