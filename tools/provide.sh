#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# Installs a tool of the tests into the store, which all checkouts share, and links it as .cache/NAME.
# Usage, in the root of the repository: tools/provide.sh STORE NAME
#
# A tool's folder is named after the files that pin its versions, so other versions get another folder.
set -eu
store=$1 name=$2 go=${GO:-go}

require() {
	command -v "$1" >/dev/null || { echo "cannot install .cache/$name: install $2 first" >&2; exit 2; }
}

case $name in
venv | python-lint)
	require python3 'Python 3.11 or newer'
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
*)
	echo "there is no tool $name: choose venv, python-lint, comfyui-venv, page or go-lint" >&2
	exit 2
	;;
esac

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
