#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

set -eu

published='' # make dist writes DOWNLOAD_URL here

help() {
	cat <<'TEXT'
Installs the program distorch on Linux and macOS.

  install.sh               install it
  install.sh --update      replace the installed one, if there is another build
  install.sh --uninstall   remove it; identity, deployments and models stay

DISTORCH_BASE_URL  where the files of a release are: an address or a folder
                   (default: the publisher's address, or else this script's folder)
DISTORCH_BIN_DIR   where the program goes
                   (root: /usr/local/bin, others: ~/.local/bin)
TEXT
}

say() { printf '%s\n' "$*"; }

fail() {
	printf 'install.sh: %s\n' "$*" >&2
	exit 1
}

# target names this system as the archives do.
target() {
	system=$(uname -s)
	cpu=$(uname -m)
	# A shell that Rosetta translates takes an Apple CPU for one of Intel.
	if [ "$system" = Darwin ] && [ "$(sysctl -n hw.optional.arm64 2>/dev/null)" = 1 ]; then
		cpu=arm64
	fi
	case $system-$cpu in
	Linux-x86_64 | Linux-amd64) say linux-amd64 ;;
	Linux-aarch64 | Linux-arm64) say linux-arm64 ;;
	Darwin-arm64) say darwin-arm64 ;;
	*) fail "there is no build for $system on $cpu; run make install in a clone of distorch, with Go 1.27 or newer" ;;
	esac
}

# fetch copies a file of the release into the scratch folder.
fetch() {
	case $base in
	*://*)
		if command -v curl >/dev/null; then
			curl -fsSL -o "$scratch/$1" "$base/$1"
		elif command -v wget >/dev/null; then
			wget -q -O "$scratch/$1" "$base/$1"
		else
			fail "needs curl or wget; install one of them"
		fi
		;;
	*) cp "$base/$1" "$scratch/$1" ;;
	esac || fail "cannot get $base/$1; DISTORCH_BASE_URL names another place"
}

# sum prints a file's SHA-256 and its name.
sum() {
	if command -v sha256sum >/dev/null; then
		sha256sum "$1"
	elif command -v shasum >/dev/null; then
		shasum -a 256 "$1"
	elif command -v openssl >/dev/null; then
		openssl dgst -sha256 -r "$1"
	else
		fail "needs sha256sum, shasum or openssl to check what it got; install one of them"
	fi
}

# check compares a file in the scratch folder with the release's checksums.
check() {
	want=$(sed -n "s/^\([0-9a-f]\{64\}\)  $1\$/\1/p" "$scratch/SHA256SUMS")
	[ -n "$want" ] || fail "$base/SHA256SUMS has no line for $1; nothing was changed"
	got=$(sum "$scratch/$1")
	got=${got%% *}
	[ "$got" = "$want" ] || fail "$base/$1 is damaged or not the file of this release: its SHA-256 is $got, SHA256SUMS says $want; nothing was changed"
}

# version is what a program says of itself.
version() { "$1" version 2>/dev/null | sed -n 's/^version *//p'; }

# packaged fails for a program that the system's package manager put there.
packaged() {
	if command -v dpkg >/dev/null && dpkg -S "$1" >/dev/null 2>&1; then
		fail "$1 came with a Debian package; use apt: apt install ./distorch-linux-$(dpkg --print-architecture).deb, or apt remove distorch"
	elif command -v rpm >/dev/null && rpm -qf "$1" >/dev/null 2>&1; then
		fail "$1 came with an RPM package; use dnf: dnf install ./distorch-linux-amd64.rpm, or dnf remove distorch"
	fi
}

# served says whether this machine's service runs the program.
served() { grep -qsF "$bin/distorch" /etc/systemd/system/distorch.service /Library/LaunchDaemons/io.github.distorch.plist; }

# restart has the service go on with the new program.
restart() {
	if [ "$(uname -s)" = Darwin ]; then
		set -- launchctl kickstart -k system/io.github.distorch
	else
		set -- systemctl try-restart distorch
	fi
	if [ "$(id -u)" = 0 ]; then
		"$@" && say "Its service was started again."
	else
		say "Its service still runs the old one: sudo $*"
	fi
}

install() {
	[ -n "$base" ] || fail "this build has no download location; set DISTORCH_BASE_URL to the address or folder with the files of make dist"
	name=distorch-$(target)
	scratch=$(mktemp -d)
	trap 'rm -rf "$scratch"; rm -f "$bin/.distorch.new"' EXIT
	trap 'exit 130' INT TERM
	fetch SHA256SUMS
	fetch VERSION
	check VERSION
	new=$(cat "$scratch/VERSION")
	old=
	if [ -x "$bin/distorch" ]; then
		packaged "$bin/distorch"
		old=$(version "$bin/distorch")
	fi
	if [ "$old" = "$new" ]; then
		say "distorch $new is there already: $bin/distorch"
		return
	fi
	fetch "$name.tar.gz"
	check "$name.tar.gz"
	tar -xzf "$scratch/$name.tar.gz" -C "$scratch" distorch/distorch
	mkdir -p "$bin"
	# The program is replaced in one step, and only by one that runs here.
	cp "$scratch/distorch/distorch" "$bin/.distorch.new" || fail "cannot write to $bin; DISTORCH_BIN_DIR names another folder"
	chmod 755 "$bin/.distorch.new"
	[ "$(version "$bin/.distorch.new")" = "$new" ] || fail "the program of $base does not run on this machine; nothing was changed"
	mv -f "$bin/.distorch.new" "$bin/distorch"
	if [ -n "$old" ]; then
		say "distorch $new is in place of $old: $bin/distorch"
		if served; then
			restart
		fi
		return
	fi
	say "distorch $new is installed: $bin/distorch"
	found=$(command -v distorch || true)
	if [ -z "$found" ]; then
		say "Your shell does not look there yet: export PATH=\"$bin:\$PATH\" (put the line into ~/.profile, too)."
	elif [ "$found" != "$bin/distorch" ]; then
		say "Your shell finds another one first: $found"
	fi
	say "Try it:          distorch quickstart"
	say "Start a cluster: distorch up"
}

# installed finds the program that is to be changed.
installed() {
	if [ ! -x "$bin/distorch" ]; then
		found=$(command -v distorch || true)
		[ -n "$found" ] || fail "distorch is not installed: not in $bin, and not in the folders of PATH"
		bin=$(dirname "$found")
	fi
	packaged "$bin/distorch"
}

uninstall() {
	data=$("$bin/distorch" config show -o json 2>/dev/null | sed -n 's/^ *"data_dir": "\(.*\)",*$/\1/p')
	if served; then
		"$bin/distorch" service uninstall || fail "its service is still there; nothing was changed"
	fi
	rm -f "$bin/distorch" || fail "cannot remove $bin/distorch; run this as the user who installed it"
	say "removed: $bin/distorch"
	if [ -n "$data" ] && [ -d "$data" ]; then
		say "kept: $data, with this machine's identity and, on a coordinator, its cluster; to delete that too: rm -r '$data'"
	fi
}

main() {
	base=${DISTORCH_BASE_URL:-$published}
	if [ -z "$base" ] && [ -f "$0" ]; then
		base=$(dirname "$0")
	fi
	base=${base#file://}
	base=${base%/}
	if [ -n "${DISTORCH_BIN_DIR:-}" ]; then
		bin=$DISTORCH_BIN_DIR
	elif [ "$(id -u)" = 0 ]; then
		bin=/usr/local/bin
	else
		bin=${HOME:?is not set; name a folder with DISTORCH_BIN_DIR}/.local/bin
	fi
	[ $# -le 1 ] || fail "takes one word; see --help"
	case ${1:-} in
	'') install ;;
	--update)
		installed
		install
		;;
	--uninstall)
		installed
		uninstall
		;;
	-h | --help) help ;;
	*) fail "$1 is not known; see --help" ;;
	esac
}

main "$@" # last, so that half a download does nothing
