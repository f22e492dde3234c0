"""A module that parses the command line at its import."""

import argparse
import sys

parser = argparse.ArgumentParser()
parser.add_argument("row")
parser.add_argument("--factor", type=int, required=True)
FACTOR = parser.parse_args().factor


def scaled(x):
    return x * FACTOR, sys.argv[1:]
