#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# install-wine.sh DIR unpacks Debian 13's Wine and its libraries into DIR/root.
# It uses the Debian mirror that apt is configured with, and a private apt state. The system is not changed.
set -eu
dir=$1
root=$dir/root
suite=trixie

fail() { echo "cannot install Wine: $1" >&2; exit 2; }
command -v apt-get >/dev/null && [ "$(uname -m)" = x86_64 ] || fail 'it needs apt-get on x86-64'
. /etc/os-release
# shellcheck disable=SC2016 # apt expands the field
mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' "Release: ${VERSION_CODENAME:-}" 'Component: main' | head -n 1)
[ "$ID" = debian ] || mirror=
mirror=${DEBIAN_MIRROR:-$mirror}
[ -n "$mirror" ] || fail 'apt has no Debian source. Install debian-archive-keyring, and set DEBIAN_MIRROR to the URL of a mirror.'

apt=$dir/apt
rm -rf "$apt" "$root"
mkdir -p "$apt/lists/partial" "$apt/archives/partial" "$root"
: >"$apt/status"
echo "deb [arch=amd64 target=Packages signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" >"$apt/sources.list"
cat >"$apt/apt.conf" <<CONF
Dir::State "$apt";
Dir::State::status "$apt/status";
Dir::Cache "$apt";
Dir::Etc::SourceList "$apt/sources.list";
Dir::Etc::SourceParts "-";
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
CONF
apt-get -qq -c "$apt/apt.conf" update
# Console programs need none of Wine's libraries for graphics and sound.
(cd "$apt/archives" && apt-get -qq -c "$apt/apt.conf" download wine wine64 libwine libz-mingw-w64 libc6 libgcc-s1 libunwind8 liblzma5 patchelf libstdc++6 busybox-static)
for package in "$apt"/archives/*.deb; do
	dpkg-deb -x "$package" "$root"
done
rm -r "$apt"

# Wine's two programs load the unpacked C library, which is newer than the system's.
lib=$root/usr/lib/x86_64-linux-gnu
loader=$lib/ld-linux-x86-64.so.2
"$loader" --library-path "$lib" "$root/usr/bin/patchelf" --set-interpreter "$loader" --force-rpath --set-rpath "$lib" \
	"$root/usr/lib/wine/wine64" "$root/usr/lib/wine/wineserver64"

# Debian's wrapper has absolute paths, and its server looks for the code pages one folder too deep.
ln -sf wineserver64 "$root/usr/lib/wine/wineserver"
ln -s . "$root/usr/share/wine/wine"

# GetAdaptersAddresses fails with "Invalid data" on Linux's IPv6 routes, even if IPv6 is off.
# Wine reads an empty table instead, from a path of the same length.
LC_ALL=C sed -i 's|/proc/net/ipv6_route|/dev////////////null|' "$lib/wine/x86_64-unix/nsiproxy.so"

# Wine recognises its own DLLs by a mark at byte 64. The package adds it to zlib when it is installed.
zlib=$lib/wine/x86_64-windows/zlib1.dll
cp "$root/usr/x86_64-w64-mingw32/lib/zlib1.dll" "$zlib"
printf 'Wine builtin DLL' | dd of="$zlib" bs=32 seek=2 conv=notrunc,sync status=none
