# The release for `make test-released` and `make bench-released`.
#
#   commit     the last commit that counts as this release
#   moved      internal modules that its tests import, with their present names
#   removed    files that test only an internal module, which no longer exists
#   corrected  by reason: tests that expect a wrong result, or what an upgrade step changes. They must fail.
#   internal   by reason: tests that use internal names, or read the source tree. They are skipped.
#
# The last section, `reworded`, maps a phrase in the release's tests and pages to the present one.
# The replacement is literal and reaches all its files, so a short phrase needs some of the code around it.

0.8.0:
  commit: c89a1eac

reworded: {}
