#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# Runs a test binary without the tests that its package lists in long_tests.txt.
# LONG_TESTS may name other lists, separated by spaces.
# Usage: go test -exec 'sh /path/to/short.sh'
#
# Each line of the list names a test or a subtest.
# The flag -skip of go test cannot do this, because it is the same for all packages.
set -eu
long=
for list in ${LONG_TESTS:-long_tests.txt}; do
	[ ! -f "$list" ] || long=$long$(awk '/^[A-Z]/ { gsub("/", "$/^", $1); printf "|^%s$", $1 }' "$list")
done
[ -n "$long" ] || exec "$@"

skip='^$'
for argument; do
	case $argument in -test.skip=?*) skip=${argument#*=} ;; esac
done
exec "$@" "-test.skip=$skip$long"
