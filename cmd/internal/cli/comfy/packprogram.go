// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"io"
	"os"
	"path/filepath"
	"runtime"
)

// addProgram writes the running program and its manifest into a pack's folder bin, as in the
// archives of `make dist`. It replaces a program that the pack already has.
func addProgram(pack, version string) error {
	dir := filepath.Join(pack, "bin")
	if err := os.RemoveAll(dir); err != nil {
		return err
	}
	path, err := installInto(dir)
	if err != nil {
		return err
	}
	program, err := os.Open(path)
	if err != nil {
		return err
	}
	defer program.Close()
	digest := sha256.New()
	if _, err := io.Copy(digest, program); err != nil {
		return err
	}
	manifest, err := json.Marshal(map[string]string{
		"os": runtime.GOOS, "arch": runtime.GOARCH, "version": version, "sha256": hex.EncodeToString(digest.Sum(nil)),
	})
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, "program.json"), manifest, 0o644)
}
