// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"archive/zip"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
)

func TestPackArchive(t *testing.T) {
	t.Chdir("../..")
	r := release{version: "9.9.9", out: t.TempDir()}
	binary := filepath.Join(r.out, "signed")
	if err := os.WriteFile(binary, []byte("machine code"), 0o600); err != nil {
		t.Fatal(err)
	}
	for system, name := range map[string]string{"linux": "bin/distorch", "windows": "bin/distorch.exe"} {
		if _, err := r.writePackArchive(built{system, "amd64", binary, []byte("library terms")}); err != nil {
			t.Fatal(err)
		}
		archive, err := zip.OpenReader(filepath.Join(r.out, "distorch-comfyui-"+system+"-amd64.zip"))
		if err != nil {
			t.Fatal(err)
		}
		defer archive.Close()
		for entry, want := range map[string]string{
			name:                            "machine code",
			"__init__.py":                   "NODE_CLASS_MAPPINGS",
			"LICENSE":                       "GNU GENERAL PUBLIC LICENSE",
			"bin/LICENSE":                   "Apache License",
			"bin/LICENSES-OF-LIBRARIES.txt": "library terms",
			"bin/program.json":              fmt.Sprintf(`{"arch":"amd64","os":%q,"sha256":"%x","version":"9.9.9"}`, system, sha256.Sum256([]byte("machine code"))),
		} {
			if got, err := fs.ReadFile(archive, "distorch/"+entry); !strings.Contains(string(got), want) {
				t.Errorf("%s: %s lacks %q (%v): %.200s", system, entry, want, err, got)
			}
		}
		if info, err := fs.Stat(archive, "distorch/"+name); err != nil || info.Mode() != 0o755 {
			t.Errorf("%s is not executable: %v, %v", name, info, err)
		}
	}
}

func TestInspectProgram(t *testing.T) {
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	if p, err := inspectProgram(self); err != nil || p.system != runtime.GOOS || p.arch != runtime.GOARCH {
		t.Errorf("the test program is for %s/%s: %v", p.system, p.arch, err)
	}
	if _, err := inspectProgram("install.sh"); err == nil || !strings.Contains(err.Error(), "install.sh") {
		t.Errorf("a script as the program: %v", err)
	}
}
