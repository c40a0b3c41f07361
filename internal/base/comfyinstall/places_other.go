// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !windows

package comfyinstall

// places returns only the home directory. macOS would ask for permission to read the others.
func places(home string) []string { return []string{home} }

// isTrusted accepts every folder, because other users cannot write to the home directory.
func isTrusted(string) bool { return true }
