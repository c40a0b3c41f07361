// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"errors"
	"os/user"

	"golang.org/x/sys/windows"
)

// elevate is empty: Windows has no word to put before a command.
const elevate = ""

func mayManage() bool { return windows.GetCurrentProcessToken().IsElevated() }

// serviceUser is who installs the service, whose state it takes over. It runs as an
// account of its own.
func serviceUser(name string) (*user.User, error) {
	if name != "" {
		return nil, errors.New("--user: on Windows the service has an account of its own")
	}
	return user.Current()
}

// othersState refuses nobody: what administrators write there inherits the rights.
func othersState(string) error { return nil }

// own does nothing: the service's account is given its folders when it is made.
func own(string, *user.User) error { return nil }
