#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# run.sh STORE short|all|PACKAGES [TEST FLAGS] runs Go tests as Windows programs under Wine.
# STORE keeps Wine and the test binaries. `make test-windows` calls it in the root of the repository.
set -eu
here=$PWD/test/windows
export WINE_DIR="$1/wine"
binaries=$1/tests/windows
selection=$2
shift 2

entries() { sed 's/ *#.*//; /^$/d' "$here/$1"; }

mkdir -p "$WINE_DIR" "$binaries"
exec 9>"$WINE_DIR/lock"
flock 9 # checkouts share the store
installation="$WINE_DIR $(cksum <"$here/install-wine.sh")"
if [ "$installation" != "$(cat "$WINE_DIR/installed" 2>/dev/null)" ]; then
	rm -rf "$WINE_DIR/installed" "$WINE_DIR/prefix" "$WINE_DIR/booted"
	sh "$here/install-wine.sh" "$WINE_DIR"
	echo "$installation" >"$WINE_DIR/installed"
fi

go build -o "$binaries/testsum" ./internal/testing/testsum
export GOOS=windows GOARCH=amd64 CGO_ENABLED=0
go build -ldflags '-s -w' -o "$WINE_DIR/distorch.exe" ./cmd/distorch
case $selection in
short) packages=$(entries short.txt) ;;
all) packages=$(go list -f '{{if or .TestGoFiles .XTestGoFiles}}{{.ImportPath}}{{end}}' ./... |
	sed "s|^$(go list -m)|.|" | grep -vxF "$(entries excluded.txt)") ;;
*) packages=$selection ;;
esac
# shellcheck disable=SC2086 # a list of words
go list -deps -test $packages >/dev/null # downloads modules, which the namespace below cannot

[ "$(id -u)" = 0 ] || as_root=--map-root-user
# shellcheck disable=SC2086
unshare --net ${as_root:-} sh "$here/wine.sh" --boot "$binaries/testsum" -binaries "$binaries" -exec "sh '$here/wine.sh'" \
	-vet=off -count=1 -skip "$(entries excluded.txt | grep -v '^\./' | paste -sd '|')" "$@" -- $packages 9>&-
