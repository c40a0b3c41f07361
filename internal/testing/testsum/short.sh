#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# Runs a test binary without the tests that its package lists in long_tests.txt.
# Usage: go test -exec 'sh /path/to/short.sh SUITE'
#
# Each line of the list names a test or a subtest. A second word limits the line to that suite.
# The flag -skip of go test cannot do this, because it is the same for all packages.
set -eu
suite=$1
shift
[ -f long_tests.txt ] || exec "$@"

skip='^$'
for argument; do
	case $argument in -test.skip=?*) skip=${argument#*=} ;; esac
done
long=$(awk -v suite="$suite" '/^[A-Z]/ && (NF == 1 || $2 == suite) { gsub("/", "$/^", $1); printf "|^%s$", $1 }' long_tests.txt)
exec "$@" "-test.skip=$skip$long"
