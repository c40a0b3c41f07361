#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# Runs golangci-lint on the files that a build for linux/amd64 leaves out.
# Usage, in the root of the repository: tools/lint/othersystems.sh PATH-OF-GOLANGCI-LINT OS/ARCH...
#
# Each system compiles and analyses its dependencies again, which is slow. So it checks only
# the packages in which it has a file that neither linux/amd64 nor an earlier system has.
set -eu

lint=$1
shift

# list_files prints the source and test files of the system $1, each as ./FOLDER/NAME.
list_files() {
	GOOS=${1%/*} GOARCH=${1#*/} "${GO:-go}" list -find -f '{{$folder := slice .ImportPath (len .Module.Path)}}
		{{- range .GoFiles}}.{{$folder}}/{{println .}}{{end}}
		{{- range .TestGoFiles}}.{{$folder}}/{{println .}}{{end}}
		{{- range .XTestGoFiles}}.{{$folder}}/{{println .}}{{end}}' ./...
}

# filter_after_checked runs the awk rule $2 on the lines of $1. In it, checked[FILE] is set for each file of $checked.
filter_after_checked() {
	printf '%s\n' "$checked" -- "$1" | awk -F: '!isPast { checked[$0] = 1; isPast = ($0 == "--"); next } '"$2"
}

checked=$(list_files linux/amd64)
status=0
for system; do
	files=$(list_files "$system")
	packages=$(filter_after_checked "$files" '!checked[$0] && sub("/[^/]*$", "")' | sort -u)
	[ -n "$packages" ] || continue
	echo "for $system:"
	# $packages is split into words on purpose. An import path has no spaces.
	issues=$(GOOS=${system%/*} GOARCH=${system#*/} "$lint" run --issues-exit-code=0 --max-issues-per-linter=0 \
		--max-same-issues=0 --show-stats=false --output.text.print-issued-lines=false --color=never $packages)
	# A shared file may have code that only another system calls. That system's run reports it if none does.
	issues=$(filter_after_checked "$issues" '!(checked["./" $1] && /\(unused\)$/)')
	echo "${issues:-0 issues.}"
	[ -z "$issues" ] || status=1
	checked=$(printf '%s\n' "$checked" "$files")
done
exit $status
