"""Prints the XML on standard input as an outline: one element a line, with its attributes and its text."""

import sys
from xml.etree import ElementTree


def show(element: ElementTree.Element, depth: int) -> None:
    attributes = "".join(f" {name}={value}" for name, value in element.attrib.items())
    print(f"{'  ' * depth}{element.tag}{attributes}: {(element.text or '').strip()}")
    for child in element:
        show(child, depth + 1)


show(ElementTree.parse(sys.stdin).getroot(), 0)
