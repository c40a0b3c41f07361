// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// emptyLocation ends the line of an install script that receives the download location.
const emptyLocation = "'' # make dist writes DOWNLOAD_URL here"

// plainURL matches addresses that need no quoting in sh or PowerShell.
var plainURL = regexp.MustCompile(`^https://[\w.:/~%+-]+$`)

func (r *release) setDownloadURL(url string) error {
	if url != "" && !plainURL.MatchString(url) {
		return errors.New("DOWNLOAD_URL must be an https:// address without a query or special characters")
	}
	r.downloadURL = url
	return nil
}

// writeInstallScripts copies the install scripts from a folder, and inserts the download location.
func (r *release) writeInstallScripts(from string) error {
	for _, name := range []string{"install.sh", "install.ps1"} {
		text, err := os.ReadFile(filepath.Join(from, name))
		if err != nil {
			return err
		}
		before, after, found := strings.Cut(string(text), emptyLocation)
		if !found {
			return fmt.Errorf("%s needs a line that ends in %s", name, emptyLocation)
		}
		if err := os.WriteFile(filepath.Join(r.out, name), []byte(before+"'"+r.downloadURL+"'"+after), 0o755); err != nil {
			return err
		}
	}
	return nil
}
