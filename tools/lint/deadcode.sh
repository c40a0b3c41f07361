#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# Fails if the module has a function that no program can reach. A test does not count as a caller.
# Usage, in the root of the repository: tools/lint/deadcode.sh PATH-OF-DEADCODE
#
# Three kinds of function are exempt:
#   - released names, which internal/house/testdata/api lists;
#   - unexported functions in a package that has such a name, because that name may call them;
#   - the patterns in deadcode-exempt.txt.
set -eu

unreachable=$(GOOS=linux GOARCH=amd64 "$1" -f '{{range .Funcs}}dead {{$.Path}} {{.Name}} {{.Position}}{{"\n"}}{{end}}' ./...)
{
	gzip -dc internal/house/testdata/api/*.txt.gz
	sed -n 's/^[^#]/exempt &/p' tools/lint/deadcode-exempt.txt
	echo "$unreachable"
} | awk '
	$2 == "func" || $2 == "method" { released[$1 $3] = 1 }
	$1 == "exempt" { exempt = exempt "|" $2 }
	$1 == "dead" {
		sub("^github.com/distorch/distorch/", "", $2)
		if (($2 ":" $3) in released) {
			hasReleased[$2] = 1
		} else if (($2 "." $3) !~ ("^(" substr(exempt, 2) ")$")) {
			n++; package[n] = $2; name[n] = $3; position[n] = $4
		}
	}
	END {
		for (i = 1; i <= n; i++) {
			if (!(package[i] in hasReleased) || name[i] ~ /^[A-Z][^.]*([.][A-Z].*)?$/) {
				print position[i] ": no program calls " name[i] "; delete it, or move it into a test file"
				failed = 1
			}
		}
		exit failed
	}' >&2
