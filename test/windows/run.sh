#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# run.sh STORE short|go|torch|button|comfyui|archive|guest|packs|all|PACKAGES [TEST FLAGS] runs Go tests as Windows programs under Wine.
# STORE keeps Wine, Python and the test binaries. `make test-windows` calls it in the root of the repository.
set -eu
here=$PWD/test/windows
store=$1
selection=$2
shift 2
export WINE_DIR="$store/wine"
binaries=$store/tests/windows
export LONG_TESTS='long_tests.txt long_repeat_tests.txt' # for short.sh
[ "${TESTS:-}" != short ] || export RAPID_CHECKS=30

if [ "$selection" = all ]; then
	failed=
	for part in go torch button ${COMFYUI_DIR:+comfyui archive guest}; do
		sh "$0" "$store" "$part" "$@" || failed="$failed $part"
	done
	[ -n "${COMFYUI_DIR:-}" ] || echo 'The parts comfyui, archive and guest did not run, because COMFYUI_DIR is not set.'
	[ -z "$failed" ] || { echo "failed under Wine:$failed" >&2; exit 1; }
	exit
fi

entries() { sed 's/ *#.*//; /^$/d' "$here/$1"; }

# portable_packages prints the packages of PKG that have tests for Windows, except the excluded ones.
portable_packages() {
	# shellcheck disable=SC2086 # a list of words
	go list -f '{{if or .TestGoFiles .XTestGoFiles}}{{.ImportPath}}{{end}}' ${PKG:-./...} |
		sed "s|^$(go list -m)|.|" | grep -vxF "$(entries excluded.txt)"
}

# provide_python DIR REQUIREMENTS installs a Python, unless DIR has it already.
provide_python() {
	pins=$(echo "$2" | cat - "$here/install-python.sh" | cksum)
	[ "$pins" != "$(cat "$1/installed" 2>/dev/null)" ] || return 0
	rm -rf "$1"
	sh "$here/install-python.sh" "$1" "$2"
	echo "$pins" >"$1/installed"
}

# provide_comfyui DIR [REQUIREMENTS] arranges a copy of COMFYUI_DIR as a portable build, without the user's files.
provide_comfyui() {
	[ -f "${COMFYUI_DIR:-}/main.py" ] || { echo "COMFYUI_DIR='${COMFYUI_DIR:-}' has no main.py: set it to a checkout of ComfyUI" >&2; exit 2; }
	# The test needs neither the web page nor OpenGL. ComfyUI pins its own comfy-kitchen.
	provide_python "$1/python_embeded" "$(
		grep -viE '^(comfyui[-_]|comfy-angle|pyopengl)' "$COMFYUI_DIR/requirements.txt"
		grep -v '^comfy-kitchen' tools/python/requirements.txt
		echo "${2:-}"
	)"
	[ -f "$1/python_embeded/python314.zip" ] || sh "$here/zip-library.sh" "$1/python_embeded"
	rm -rf "$1/ComfyUI/custom_nodes"
	mkdir -p "$1/ComfyUI/custom_nodes"
	find "$1/ComfyUI" ! -type d ! -name '*.pyc' -delete # bytecode is slow to write under Wine
	find "$COMFYUI_DIR/" -mindepth 1 -maxdepth 1 -printf '%f\n' |
		grep -vxE '\..*|venv|models|custom_nodes|user|input|output|temp|extra_model_paths.yaml' |
		tar -C "$COMFYUI_DIR" -c -T - | tar -C "$1/ComfyUI" -x
}

mkdir -p "$WINE_DIR" "$binaries"
exec 9>"$WINE_DIR/lock"
flock 9 # checkouts share the store
installation="$WINE_DIR $(cksum <"$here/install-wine.sh")"
if [ "$installation" != "$(cat "$WINE_DIR/installed" 2>/dev/null)" ]; then
	rm -rf "$WINE_DIR/installed" "$WINE_DIR/prefix" "$WINE_DIR/booted"
	sh "$here/install-wine.sh" "$WINE_DIR"
	echo "$installation" >"$WINE_DIR/installed"
fi

go build -o "$binaries/testsum" ./test/support/testsum
export GOOS=windows GOARCH=amd64 CGO_ENABLED=0
go build -ldflags '-s -w' -o "$WINE_DIR/distorch.exe" ./cmd/distorch

# with_wine COMMAND... runs a command beside Wine's server, in a namespace that has only loopback. A failure sets $status.
with_wine() {
	[ "$(id -u)" = 0 ] || as_root=--map-root-user
	unshare --net ${as_root:-} sh "$here/wine.sh" --boot "$@" 9>&- || status=1
}

# run_tests PACKAGES [TEST FLAGS] omits the excluded tests and those that match $skip. It sets $status if one fails.
run_tests() {
	packages=$1
	shift
	# shellcheck disable=SC2086 # a list of words
	go list -deps -test $packages >/dev/null # downloads modules, which the namespace below cannot
	wrapper="sh '$here/wine.sh'"
	[ "${TESTS:-}" != short ] || wrapper="sh '$PWD/test/support/testsum/short.sh' $wrapper"
	# shellcheck disable=SC2086
	with_wine "$binaries/testsum" -binaries "$binaries" -exec "$wrapper" -vet=off -count=1 \
		-skip "$skip|$(entries excluded.txt | grep -v '^\./' | paste -sd '|')" "$@" -- $packages
}

status=0
engine=./agent/engine/torch
profile="$WINE_DIR/Comfy Üser" # not Wine's own profile, where the other tests would find this ComfyUI
export WINE_PORTABLE="$profile/Downloads/ComfyUI_windows_portable"
portable='^TestPortable(ComfyUI|DirectQueue|DividedImage|Archive)$'
skip="PyTorch|$portable"
case $selection in
short) run_tests "$(entries short.txt)" "$@" ;;
go) run_tests "$(portable_packages | grep -vx $engine)" "$@" ;;
torch)
	provide_python "$WINE_DIR/python" "$(cat tools/python/requirements.txt)"
	export WINE_PYTHON="Z:$WINE_DIR/python/python.exe"
	skip=$portable
	selected=$(portable_packages)
	named=$(for package in $selected; do
		if [ "$package" != $engine ] && grep -q '^func Test.*PyTorch' "$package"/*_test.go; then echo "$package"; fi
	done)
	if echo "$selected" | grep -qx $engine; then
		run_tests $engine "$@"
	elif [ -z "$named" ]; then
		echo "PKG=${PKG:-} has no tests that need PyTorch"
	fi
	[ -z "$named" ] || run_tests "$named" -run PyTorch "$@"
	;;
button)
	python=$WINE_DIR/python-zipped
	provide_python "$python" filelock
	[ -f "$python/python314.zip" ] || sh "$here/zip-library.sh" "$python"
	go mod download "golang.org/toolchain@v0.0.1-$(sed -n 's/^toolchain //p' go.mod).windows-amd64"
	with_wine sh "$here/wine.sh" "$python/python.exe" -B "Z:$here/testdata/build_button.py" "Z:$(go env GOMODCACHE)/cache/download"
	;;
comfyui | archive)
	provide_comfyui "$WINE_PORTABLE"
	export WINE_COMFYUI_PROFILE="Z:$profile"
	skip=PyTorch
	name='TestPortable(ComfyUI|DirectQueue|DividedImage)'
	if [ "$selection" = archive ]; then
		name=TestPortableArchive
		env -u GOOS -u GOARCH make -s pack-archive PROGRAM="$WINE_DIR/distorch.exe" OUT="$profile/Downloads"
	fi
	run_tests ./test/windows -run "^$name\$" "$@"
	;;
guest | packs)
	python=.cache/comfyui-venv/bin/python
	[ -x $python ] || { echo "there is no $python: run make test-comfyui first" >&2; exit 2; }
	libraries=
	set --
	if [ "$selection" = packs ]; then
		[ -d "${PACKS:-}" ] || { echo "PACKS='${PACKS:-}' is no folder: set it to one with the checkouts of the node packs" >&2; exit 2; }
		WINE_PORTABLE=$profile/Documents/ComfyUI_with_packs
		libraries=$(entries pack_requirements.txt)
		# shellcheck disable=SC2086 # a list of words
		set -- --packs "$PACKS" ${COMFYUIFLAGS:-}
	fi
	provide_comfyui "$WINE_PORTABLE" "$libraries"
	env -u GOOS -u GOARCH make -s build
	with_wine $python -B comfyui/tests/real/served_seeds.py --suite "wine-$selection" --comfyui "$COMFYUI_DIR" --distorch bin/distorch "$@"
	;;
*) run_tests "$selection" "$@" ;;
esac
exit $status
