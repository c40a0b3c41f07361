// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"errors"
	"os/user"

	"golang.org/x/sys/windows"
)

// elevate is empty: Windows has no equivalent of sudo.
const elevate = ""

func isAdmin() bool { return windows.GetCurrentProcessToken().IsElevated() }

// serviceUser returns the installing user, whose state the service takes over. The service
// itself runs under its own account.
func serviceUser(name string) (*user.User, error) {
	if name != "" {
		return nil, errors.New("--user: on Windows the service has an account of its own")
	}
	return user.Current()
}

// checkStateOwner accepts every user, because files that administrators write inherit the
// folder's permissions.
func checkStateOwner(string) error { return nil }

// chownAll does nothing. The service's account gets access to its folders at installation.
func chownAll(string, *user.User) error { return nil }
