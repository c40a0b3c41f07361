// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package guest

import "golang.org/x/sys/unix"

// CanConfineReads reports whether the kernel offers Landlock to this process and its children.
func CanConfineReads() bool {
	_, _, errno := unix.Syscall(unix.SYS_LANDLOCK_CREATE_RULESET, 0, 0, unix.LANDLOCK_CREATE_RULESET_VERSION)
	return errno == 0
}
