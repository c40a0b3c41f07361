// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"testing"
	"testing/fstest"
)

func TestInstalledPackHasThisProgram(t *testing.T) {
	foreign := fstest.MapFS{"nodes.py": {}, "bin/distorch": {}, "bin/distorch.exe": {}, "bin/program.json": {}}
	pack, err := installPack(foreign, filepath.Join(t.TempDir(), "custom_nodes"), "9.9.9")
	if err != nil {
		t.Fatal(err)
	}
	self, _ := os.Executable()
	program, err := os.ReadFile(self)
	if err != nil {
		t.Fatal(err)
	}
	copies, _ := filepath.Glob(filepath.Join(pack, "bin", "distorch*"))
	if len(copies) != 1 {
		t.Fatalf("the pack has the programs %v, want one", copies)
	}
	if got, err := os.ReadFile(copies[0]); !bytes.Equal(got, program) {
		t.Errorf("%s differs from the running program (%v)", copies[0], err)
	}
	want := fmt.Sprintf(`{"arch":%q,"os":%q,"sha256":"%x","version":"9.9.9"}`, runtime.GOARCH, runtime.GOOS, sha256.Sum256(program))
	if got, err := os.ReadFile(filepath.Join(pack, "bin", "program.json")); string(got) != want {
		t.Errorf("program.json is %s (%v), want %s", got, err, want)
	}

	if replacePack(pack+"-missing", pack) == nil {
		t.Error("a missing folder replaced the pack")
	}
	if _, err := os.Stat(copies[0]); err != nil {
		t.Errorf("a failed replacement damaged the pack: %v", err)
	}
}
