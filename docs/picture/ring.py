#!/usr/bin/env python3
"""Draws ring.svg, the picture in the README: three nodes start one after the other and form a ring.

The script starts real nodes in a temporary directory and stores three keys. The picture shows what the nodes print, and
which node owns which part of the ring. It is animated. Where animations are off, it shows the complete ring.

usage: python3 docs/picture/ring.py [PATH/TO/storeserver]        (default: target/release/storeserver)"""

import hashlib
import json
import math
import re
import socket
import subprocess
import sys
import tempfile
import textwrap
import time
from html import escape
from itertools import groupby
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

COMMAND = "storeserver"
KEYS = ["apple", "banana", "cherry"]
ADDRESS = re.compile(r"[\d.]+:\d+")
COLOURS = ["#58b0ff", "#ffb648", "#f4719f"]  # one for each node
WHITE, GREY, BACKGROUND, TRACK, TERMINAL, BORDER = "#fff", "#9aa7b8", "#151b24", "#1e2632", "#0b0f15", "#2b3442"

# In pixels
WIDTH, HEIGHT, LINE_HEIGHT = 880, 362, 17
CENTRE_X, CENTRE_Y, RADII, THICKNESS = 660, 164, [134, 112, 90], 19

# In seconds. The animation begins shortly before its end, so that the reader sees the complete ring first.
CYCLE, BEGIN, END = 16, 12.5, 15.4
STEP = 2.4  # from one node to the next


def main():
    server = Path(sys.argv[1] if len(sys.argv) > 1 else "target/release/storeserver").resolve()
    if not server.is_file():
        sys.exit(f"{server} does not exist: build it with `cargo build --release`, or give another path")
    with socket.socket() as probe:
        if probe.connect_ex(("127.0.0.1", 9900)) == 0:
            sys.exit("a node runs on this machine: stop it first, or the nodes of the picture would join its ring")
    with tempfile.TemporaryDirectory() as directory:
        logs, tables = record(server, Path(directory))
    colours = {ADDRESS.search(log[0][1])[0]: colour for log, colour in zip(logs, COLOURS)}
    picture = Picture()
    draw_terminals(picture, logs, colours)
    draw_ring(picture, tables, colours)
    draw_keys(picture, copies=len(tables[-1][0]))
    target = Path(__file__).with_suffix(".svg")
    target.write_text(picture.svg(), encoding="utf-8")
    print(f"wrote {target}, {target.stat().st_size} bytes")


def record(server, directory):
    """Starts the nodes. Returns what each of them prints, as pairs (number of nodes at that time, line), and for each
    number of nodes the table of the ring: the addresses of the owners of each segment."""
    nodes, logs, tables = [], [], []
    # The nodes don't get the caller's environment, because variables such as THRIFTY_PEER would change them.
    options = {"cwd": directory, "env": {"THRIFTY_LOG_FORMAT": "plain"}}
    try:
        for count in range(1, len(COLOURS) + 1):
            with open(directory / f"{count}.log", "w") as stderr:
                nodes.append(subprocess.Popen([server], stderr=stderr, **options))
            logs.append([])
            texts = wait_for_ring(directory, count)
            first_node = ADDRESS.search(texts[0])[0]
            for log, text in zip(logs, texts):
                lines = [line for line in text.splitlines() if not line.startswith("its page")]
                log += [(count, line) for line in lines[len(log) :]]
            for key in KEYS if count == 1 else []:
                request(first_node, "PUT", f"/v1/kv/{key}", b"fruit")
            ring = json.loads(request(first_node, "GET", "/v1/ring"))
            tables.append([[ring["members"][owner]["address"] for owner in row] for row in ring["rows"]])
    finally:
        for node in nodes:
            node.terminate()
        for node in nodes:
            node.wait()
    return logs, tables


def wait_for_ring(directory, count):
    """Waits until each node has printed that the ring has `count` nodes. Returns all that each node has printed."""
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        texts = [(directory / f"{number}.log").read_text() for number in range(1, count + 1)]
        # A node prints one such line when it is in the ring, and one for each node that joins later.
        if [len(re.findall("(?:started ring|joined).*\n", text)) for text in texts] == [*range(count, 0, -1)]:
            return texts
        time.sleep(0.05)
    sys.exit(f"there is no ring of {count} after 30 seconds. The nodes printed:\n\n" + "\n".join(texts))


def request(node, method, path, body=None):
    url = f"http://{node}{path}"
    with build_opener(ProxyHandler({})).open(Request(url, body, method=method), timeout=10) as answer:
        return answer.read()


class Picture:
    """An SVG with elements that appear one after the other."""

    def __init__(self):
        self.elements, self.keyframes = [], {}

    def add(self, tag, text="", show="", **attributes):
        """Adds an element. It is always visible, unless `show` says when."""
        written = "".join(f' {name.replace("_", "-")}="{value}"' for name, value in attributes.items())
        self.elements.append(f"<{tag}{written}{show}>{text}</{tag}>")

    def show(self, start, end=END, grow=False):
        """Shows an element from `start` to `end`. With `grow`, draws it along its path, which needs pathLength="1"."""
        name = f"{'grow' if grow else 'fade'}-{start * 100:.0f}-{end * 100:.0f}"
        before, after = (f"stroke-dasharray:1;stroke-dashoffset:{rest};" if grow else "" for rest in (1, 0))
        a, b, c, d = (f"{t / CYCLE:.2%}" for t in (start, start + (1 if grow else 0.3), end, end + 0.3))
        frames = f"0%,{a}{{{before}opacity:0}}{b},{c}{{{after}opacity:1}}{d},to{{opacity:0}}"
        self.keyframes[name] = f"@keyframes {name}{{{frames}}}"
        # Where animations are off, only the elements of the complete ring are visible.
        return f' style="animation-name:{name}"' + (' opacity="0"' if end < END else "")

    def svg(self):
        size = f'width="{WIDTH}" height="{HEIGHT}"'
        return "\n".join([
            f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {HEIGHT}" fill="{GREY}"',
            ' font-family="ui-monospace,SFMono-Regular,Menlo,Consolas,DejaVu Sans Mono,monospace" font-size="13">',
            f"<style>@media (prefers-reduced-motion:no-preference){{[style]{{animation:{CYCLE}s -{BEGIN}s infinite}}}}",
            *self.keyframes.values(),
            f'</style><rect {size} rx="12" fill="{BACKGROUND}"/>',
            *self.elements,
            "</svg>\n",
        ])


def formed(count):
    """The second at which the ring of `count` nodes appears."""
    return 1.2 + (count - 1) * STEP


def draw_terminals(picture, logs, colours):
    top = 14
    for number, log in enumerate(logs, 1):
        height = LINE_HEIGHT * (len(log) + 1) + 14
        picture.add("rect", x=14, y=top, width=420, height=height, rx=7, fill=TERMINAL, stroke=BORDER)
        y, second = top + 19, formed(number) - 1
        picture.add("text", "$", x=26, y=y)
        picture.add("text", COMMAND, picture.show(second), x=42, y=y, fill=WHITE, font_weight="bold")
        for count, line in log:
            y += LINE_HEIGHT
            second = second + 0.25 if count == number else formed(count)
            line = escape(textwrap.shorten(line, 50, placeholder="…"))
            line = ADDRESS.sub(lambda found: f'<tspan fill="{colours.get(found[0], GREY)}">{found[0]}</tspan>', line)
            picture.add("text", line, picture.show(second), x=26, y=y)
        top += height + 10


def draw_ring(picture, tables, colours):
    """Draws a band for each copy of the keys, in the colours of the nodes that own this copy."""
    line = {"fill": "none", "stroke_width": THICKNESS}
    centred = {"x": CENTRE_X, "text_anchor": "middle"}
    for radius in RADII:
        picture.add("circle", cx=CENTRE_X, cy=CENTRE_Y, r=radius, stroke=TRACK, **line)
    for count, (table, node) in enumerate(zip(tables, colours), 1):
        start, end = formed(count), formed(count + 1) if count < len(tables) else END
        for copy, radius in enumerate(RADII[: len(table[0])]):
            for owner, segments in groupby(range(len(table)), lambda segment: table[segment][copy]):
                segments = list(segments)
                path = arc(radius, segments[0] / len(table), (segments[-1] + 1) / len(table))
                show = picture.show(start, min(end + 1, END), grow=True)
                picture.add("path", "", show, d=path, pathLength=1, stroke=colours[owner], **line)
        picture.add("text", node, picture.show(start), y=CENTRE_Y - 36 + 20 * count, fill=colours[node], **centred)
        text = f"{count} nodes, {len(table[0])} copies of each key" if count > 1 else "1 node, 1 copy of each key"
        picture.add("text", text, picture.show(start + 0.3, end), y=HEIGHT - 20, fill=WHITE, font_size=15, **centred)


def draw_keys(picture, copies):
    """Draws a dot for each copy of a key. The MD5 of the key is its place on the ring."""
    for key in KEYS:
        turn = int(hashlib.md5(key.encode()).hexdigest(), 16) / 2**128
        for copy, radius in enumerate(RADII[:copies], 1):
            x, y = point(radius, turn)
            picture.add("circle", "", picture.show(formed(copy) + 0.7), cx=x, cy=y, r=4.5, fill=BACKGROUND)
        x, y = point(RADII[0] + 20, turn)
        side = "start" if turn < 0.5 else "end"
        picture.add("text", key, picture.show(formed(1) + 0.7), x=x, y=y + 4, text_anchor=side, fill=WHITE)


def arc(radius, start, end):
    """A path in two halves, because a single arc can't be a full circle."""
    (x1, y1), (x2, y2), (x3, y3) = (point(radius, turn) for turn in (start, (start + end) / 2, end))
    return f"M{x1} {y1}A{radius} {radius} 0 0 1 {x2} {y2}A{radius} {radius} 0 0 1 {x3} {y3}"


def point(radius, turn):
    """The point at this part of a turn, clockwise from the top."""
    angle = math.tau * turn
    return round(CENTRE_X + radius * math.sin(angle), 1), round(CENTRE_Y - radius * math.cos(angle), 1)


if __name__ == "__main__":
    main()
