#!/bin/sh
# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# A service that runs goes on with the new program; one that does not stays so.
if [ -d /run/systemd/system ]; then
	systemctl try-restart distorch.service 2>/dev/null || true
fi
