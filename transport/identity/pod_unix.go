// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix

package identity

import (
	"io/fs"
	"os"
	"slices"
	"syscall"
)

// podVariable is set by the kubelet in every container of a pod.
const podVariable = "KUBERNETES_SERVICE_HOST"

// isPodSecret reports whether a group-readable secret has the permissions with which Kubernetes mounts it.
// The process must run in a pod, the file's group must be one of the process's (fsGroup), and other users
// must have no access. Such a volume is private to the pod, and the kubelet resets these modes at every
// mount.
func isPodSecret(info fs.FileInfo) bool {
	if os.Getenv(podVariable) == "" || info.Mode().Perm()&0o007 != 0 {
		return false
	}
	owner, ok := info.Sys().(*syscall.Stat_t)
	if !ok {
		return false
	}
	groups, err := os.Getgroups()
	return err == nil && (int(owner.Gid) == os.Getegid() || slices.Contains(groups, int(owner.Gid)))
}
