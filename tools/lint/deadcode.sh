#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# Fails if the module has a function that no program can reach. A test does not count as a caller.
# Usage, in the root of the repository: tools/lint/deadcode.sh PATH-OF-DEADCODE
#
# The patterns in deadcode-exempt.txt are exempt.
set -eu

unreachable=$(GOOS=linux GOARCH=amd64 "$1" -f '{{range .Funcs}}dead {{$.Path}} {{.Name}} {{.Position}}{{"\n"}}{{end}}' ./...)
{
	sed -n 's/^[^#]/exempt &/p' tools/lint/deadcode-exempt.txt
	echo "$unreachable"
} | awk '
	$1 == "exempt" { exempt = exempt "|" $2 }
	$1 == "dead" {
		sub("^github.com/distorch/distorch/", "", $2)
		if (($2 "." $3) !~ ("^(" substr(exempt, 2) ")$")) {
			print $4 ": no program calls " $3 "; delete it, or move it into a test file"
			failed = 1
		}
	}
	END { exit failed }' >&2
