#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# Installs a tool of the tests into the store, which all checkouts share, and links it as .cache/NAME.
# Usage, in the root of the repository: tools/provide.sh STORE NAME
#
# A tool's folder is named after the files that pin its versions, so other versions get another folder.
set -eu
store=$1 name=$2 go=${GO:-go}

missing() { echo "cannot install .cache/$name: install $1 first" >&2; exit 2; }
require() { command -v "$1" >/dev/null || missing "$2"; }

case $name in
venv | python-lint)
	python3 -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null ||
		missing 'Python 3.11 or newer (on Debian and Ubuntu also python3-venv)'
	pins=tools/python/requirements.txt
	[ "$name" = venv ] || pins=tools/lint/requirements.txt
	describe() { python3 --version && cat "$pins"; }
	install() { python3 -m venv "$dir" && "$dir/bin/python" -m pip install --disable-pip-version-check --quiet -r "$pins"; }
	;;
comfyui-venv) # comfyui/tests/real fills it with the requirements of the ComfyUI under test
	describe() { python3 --version && cat tools/python/requirements.txt; }
	install() { :; }
	;;
page) # the lock file pins every package by its checksum, and no install script runs
	require npm 'Node.js 20 or newer, with npm,'
	describe() { cat tools/page/package-lock.json; }
	install() { cp tools/page/package*.json "$dir" && npm ci --prefix "$dir" --include=dev --include=optional --no-audit --no-fund --ignore-scripts; }
	;;
go-lint)
	describe() { "$go" version && cat tools/lint/go.mod; }
	install() { "$go" -C tools/lint build -o "$dir/" github.com/golangci/golangci-lint/v2/cmd/golangci-lint; }
	;;
actionlint)
	describe() { cat tools/actionlint/go.mod; }
	install() { "$go" -C tools/actionlint build -o "$dir/" github.com/rhysd/actionlint/cmd/actionlint; }
	;;
*)
	echo "there is no tool $name: choose venv, python-lint, comfyui-venv, page, go-lint or actionlint" >&2
	exit 2
	;;
esac

require git git
mkdir -p "$store" .cache
dir=$(cd "$store" && pwd)/$name-$(describe | git hash-object --stdin | cut -c1-12)
if command -v flock >/dev/null; then # macOS lacks it
	exec 9>"$dir.lock"
	flock 9
fi
if [ ! -f "$dir/.done" ]; then
	echo "installing $dir"
	rm -rf "$dir"
	mkdir "$dir"
	install
	touch "$dir/.done"
fi
if [ "$(readlink ".cache/$name")" != "$dir" ]; then
	rm -rf ".cache/$name"
	ln -s "$dir" ".cache/$name"
fi
