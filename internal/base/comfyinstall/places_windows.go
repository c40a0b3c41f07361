// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfyinstall

import (
	"path/filepath"

	"golang.org/x/sys/windows"
)

// places returns the folders into which a portable build is usually unpacked.
func places(home string) []string {
	all := []string{home}
	for _, name := range []string{"Desktop", "Documents", "Downloads"} {
		all = append(all, filepath.Join(home, name))
	}
	for letter := 'C'; letter <= 'Z'; letter++ {
		root := string(letter) + `:\`
		if name, err := windows.UTF16PtrFromString(root); err == nil && windows.GetDriveType(name) == windows.DRIVE_FIXED {
			all = append(all, root)
		}
	}
	return all
}

// isTrusted reports whether a folder belongs to this user or to the administrators. Every user may
// create a folder in the root of a drive, and the Python beside a found ComfyUI is executed.
func isTrusted(dir string) bool {
	descriptor, err := windows.GetNamedSecurityInfo(dir, windows.SE_FILE_OBJECT, windows.OWNER_SECURITY_INFORMATION)
	if err != nil {
		return false
	}
	owner, _, err := descriptor.Owner()
	if err != nil || owner == nil {
		return false
	}
	self, err := windows.GetCurrentProcessToken().GetTokenUser()
	return err == nil && (owner.Equals(self.User.Sid) || owner.IsWellKnown(windows.WinBuiltinAdministratorsSid))
}
