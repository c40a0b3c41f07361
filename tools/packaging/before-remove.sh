#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# An update calls this too, with "upgrade" (Debian) or 1 (RPM). Identity,
# deployments and models stay in any case.
case "${1:-}" in
remove | 0)
	if grep -qs /usr/bin/distorch /etc/systemd/system/distorch.service; then
		/usr/bin/distorch service uninstall || true
	fi
	;;
esac
