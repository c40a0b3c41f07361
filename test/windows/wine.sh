#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# wine.sh --boot COMMAND... configures a new network namespace, and keeps Wine's server running during COMMAND.
# wine.sh PROGRAM... runs a Windows program on that server. run.sh calls both, and sets WINE_DIR.
set -eu
bin=$WINE_DIR/root/usr/lib/wine
user='Test Üser' # so that every temporary path has a space and an umlaut

# The environment starts empty, because Wine crashes if TMPDIR is set. The disabled DLLs would need a display.
# Python uses Microsoft's C runtime beside it, because Wine's lacks functions that NumPy calls.
# Intel's OpenMP ends with error 179 if it asks Wine for the CPU topology.
runtime=ucrtbase,msvcp140,msvcp140_1,msvcp140_2,msvcp140_atomic_wait,vcruntime140,vcruntime140_1,vcomp140
isolated() {
	env -i PATH=/usr/bin:/bin HOME="$WINE_DIR" USER="$user" LANG=C.UTF-8 WINEPREFIX="$WINE_DIR/prefix" WINEDEBUG=-all \
		WINEDLLOVERRIDES="mscoree,mshtml,winemenubuilder.exe,winedbg.exe,winewayland.drv,winex11.drv=;$runtime=n,b" \
		KMP_AFFINITY=disabled OMP_WAIT_POLICY=passive \
		${WINE_PYTHON:+"DISTORCH_TEST_PYTHON=$WINE_PYTHON"} ${WINE_COMFYUI_PROFILE:+"COMFYUI_PROFILE=$WINE_COMFYUI_PROFILE"} \
		GOGC=400 RAPID_SEED="${RAPID_SEED:-1}" RAPID_CHECKS="${RAPID_CHECKS:-100}" DISTORCH_BIN="Z:$WINE_DIR/distorch.exe" "$@"
}

if [ "$1" != --boot ]; then
	# Wine starts its shared desktop process on demand, with the standard error of one program. go test would
	# wait for that pipe until all other programs have ended, so the errors go through a file.
	errors=$(mktemp)
	trap 'cat "$errors" >&2; rm -f "$errors"' EXIT
	isolated "$bin/wine64" "$@" 2>"$errors"
	exit
fi
shift

"$WINE_DIR/root/usr/bin/busybox" ip link set lo up
[ -e "$WINE_DIR/booted" ] || rm -rf "$WINE_DIR/prefix"
mkdir -p "$WINE_DIR/prefix"
stop() {
	isolated "$bin/wineserver" -k || true # it fails if no server runs
	isolated "$bin/wineserver" -w
	rm -rf "$WINE_DIR/prefix/drive_c/users/$user/AppData/Local/Temp"/*
}
stop # a killed run leaves its server behind, in another namespace
trap stop EXIT
trap 'exit 130' INT TERM
isolated "$bin/wineserver" -p
isolated "$bin/wine64" wineboot
touch "$WINE_DIR/booted"
"$@"
