#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# Runs a test binary without the tests that its package lists in long_tests.txt.
# Usage: go test -exec 'sh /path/to/short.sh'
#
# Each line of the list names a test or a subtest.
# The flag -skip of go test cannot do this, because it is the same for all packages.
set -eu
[ -f long_tests.txt ] || exec "$@"

skip='^$'
for argument; do
	case $argument in -test.skip=?*) skip=${argument#*=} ;; esac
done
long=$(awk '/^[A-Z]/ { gsub("/", "$/^", $1); printf "|^%s$", $1 }' long_tests.txt)
exec "$@" "-test.skip=$skip$long"
