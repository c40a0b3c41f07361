// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !windows

package daemon

import (
	"cmp"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"strconv"
	"syscall"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
)

// elevate is the command prefix that gives root privileges.
const elevate = "sudo"

func isAdmin() bool { return os.Geteuid() == 0 }

// serviceUser returns the user that the service runs as: the named one, or else the caller of sudo.
// That user owns the models and ComfyUI's Python.
func serviceUser(name string) (*user.User, error) {
	if name = cmp.Or(name, os.Getenv("SUDO_USER")); name == "" {
		return user.Current()
	}
	u, err := user.Lookup(name)
	if err != nil {
		return nil, fmt.Errorf("--user %s: %w", name, err)
	}
	return u, nil
}

// checkStateOwner refuses to let root use the state of a service that runs as another user. The
// service could not read the files that root writes.
func checkStateOwner(dir string) error {
	at := config.ServicePlaces()
	info, err := os.Stat(dir)
	if err != nil || os.Geteuid() != 0 || dir != at.State || !cmdutil.FileExists(at.Settings) {
		return nil
	}
	stat, ok := info.Sys().(*syscall.Stat_t)
	if !ok || stat.Uid == 0 {
		return nil
	}
	name := strconv.Itoa(int(stat.Uid))
	if u, err := user.LookupId(name); err == nil {
		name = u.Username
	}
	return cmdutil.UsageError(fmt.Errorf("%s is the state of this machine's service, which runs as %s: run this as %s, without sudo", dir, name, name))
}

// chownAll makes u the owner of a folder and its contents.
func chownAll(path string, u *user.User) error {
	uid, err := strconv.Atoi(u.Uid)
	if err != nil {
		return err
	}
	gid, err := strconv.Atoi(u.Gid)
	if err != nil {
		return err
	}
	return filepath.WalkDir(path, func(p string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		return os.Lchown(p, uid, gid)
	})
}
