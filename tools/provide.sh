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

# run_uv ARGUMENT... runs uv, which finds or downloads the Python $python. The variable lets it use pyenv's versions.
run_uv() { PYENV_VERSION=$python UV_CACHE_DIR=$store/uv-cache UV_SYSTEM_CERTS=1 .cache/uv/bin/uv --quiet "$@"; }

python=$(cat .python-version)
case $name in
uv)
	python3 -c 'import ensurepip' 2>/dev/null || missing 'Python (on Debian and Ubuntu also python3-venv)'
	describe() { cat tools/python/uv.txt; }
	install() { python3 -m venv "$dir" && "$dir/bin/python" -m pip install --disable-pip-version-check --quiet -r tools/python/uv.txt; }
	;;
venv | venv-3.* | python-lint) # venv-VERSION has the libraries of venv, for another Python
	case $name in venv-*) python=${name#venv-} ;; esac
	pins=tools/python/requirements-$python.txt
	[ -f "$pins" ] || pins=tools/python/requirements.txt
	[ "$name" != python-lint ] || pins=tools/lint/requirements.txt
	sh "$0" "$store" uv
	describe() { echo "$python" && cat "$pins"; }
	install() { run_uv venv --seed --python "$python" "$dir" && run_uv pip install --python "$dir" --compile-bytecode -r "$pins"; }
	;;
comfyui-venv) # comfyui/tests/real fills it with the requirements of the ComfyUI under test
	sh "$0" "$store" uv
	describe() { echo "$python" && cat tools/python/requirements.txt; }
	install() { run_uv venv --seed --python "$python" "$dir"; }
	;;
page) # the lock file pins every package by its checksum, and no install script runs
	require npm 'Node.js 26 or newer, with npm,'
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
	echo "there is no tool $name: choose uv, venv, venv-VERSION, python-lint, comfyui-venv, page, go-lint or actionlint" >&2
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
