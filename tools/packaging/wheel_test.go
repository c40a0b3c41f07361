// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"archive/zip"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// newWheelRelease returns a release with wheels, and a file that takes the place of the program.
func newWheelRelease(t *testing.T) (r release, binary string) {
	t.Chdir("../..")
	binary = filepath.Join(t.TempDir(), "program")
	if err := os.WriteFile(binary, []byte("machine code"), 0o600); err != nil {
		t.Fatal(err)
	}
	date := time.Unix(1_700_000_000, 0).UTC()
	return release{version: "9.9.9-beta.1", wheel: wheelProject{"an-example", "9.9.9b1"}, date: date, out: t.TempDir()}, binary
}

func openZip(t *testing.T, path string) *zip.ReadCloser {
	t.Helper()
	archive, err := zip.OpenReader(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { archive.Close() })
	return archive
}

// requireEntry returns the content of a file, which must contain a text.
func requireEntry(t *testing.T, archive fs.FS, name, text string) []byte {
	t.Helper()
	content, err := fs.ReadFile(archive, name)
	if err != nil || !strings.Contains(string(content), text) {
		t.Fatalf("%s lacks %q (%v): %.900s", name, text, err, content)
	}
	return content
}

func TestWheels(t *testing.T) {
	const info, hasDescriptor = "an_example-9.9.9b1.dist-info/", 0x8
	r, binary := newWheelRelease(t)
	for _, tc := range []struct{ system, arch, tags, program string }{
		{"linux", "amd64", "manylinux_2_17_x86_64.musllinux_1_1_x86_64", "distorch"},
		{"linux", "arm64", "manylinux_2_17_aarch64.musllinux_1_1_aarch64", "distorch"},
		{"darwin", "arm64", "macosx_13_0_arm64", "distorch"},
		{"windows", "amd64", "win_amd64", "distorch.exe"},
	} {
		if err := r.writeWheel(built{tc.system, tc.arch, binary, []byte("library terms")}); err != nil {
			t.Fatal(err)
		}
		wheel := openZip(t, filepath.Join(r.out, "an_example-9.9.9b1-py3-none-"+tc.tags+".whl"))
		requireEntry(t, wheel, "an_example/"+tc.program, "machine code")
		requireEntry(t, wheel, "an_example/LICENSES-OF-LIBRARIES.txt", "library terms")
		requireEntry(t, wheel, "an_example/program.json", fmt.Sprintf(`"arch":%q,"os":%q`, tc.arch, tc.system))
		requireEntry(t, wheel, info+"METADATA", "Name: an-example\nVersion: 9.9.9b1\n")
		for tag := range strings.SplitSeq(tc.tags, ".") {
			requireEntry(t, wheel, info+"WHEEL", "Tag: py3-none-"+tag+"\n")
		}
		for _, f := range wheel.File {
			if f.Flags&hasDescriptor != 0 || !f.Modified.Equal(r.date) || (f.Mode() == 0o755) != (f.Name == "an_example/"+tc.program) {
				t.Errorf("%s has the flags %#x, the date %v and the mode %v", f.Name, f.Flags, f.Modified, f.Mode())
			}
			digest := sha256.Sum256(requireEntry(t, wheel, f.Name, ""))
			line := fmt.Sprintf("%s,sha256=%s,%d\n", f.Name, base64.RawURLEncoding.EncodeToString(digest[:]), f.UncompressedSize64)
			if f.Name == info+"RECORD" {
				line = f.Name + ",,\n"
			}
			requireEntry(t, wheel, info+"RECORD", line)
		}
	}
}

func TestRegistryPack(t *testing.T) {
	r, _ := newWheelRelease(t)
	if err := r.writeRegistryPack(); err != nil {
		t.Fatal(err)
	}
	pack := openZip(t, filepath.Join(r.out, "distorch-comfyui-registry.zip"))
	// The pack's own tests parse the same file.
	want := string(requireEntry(t, os.DirFS("."), "comfyui/tests/testdata/wheel_pins.txt", "an-example==9.9.9b1; "))
	requireEntry(t, pack, "distorch/requirements.txt", want)
	list := strings.ReplaceAll(strings.TrimSpace(want), "\n", "\",\n    \"")
	requireEntry(t, pack, "distorch/pyproject.toml", "\ndependencies = [\n    \""+list+"\",\n]\n")
	requireEntry(t, pack, "distorch/__init__.py", "NODE_CLASS_MAPPINGS")
}

func TestReleaseHasTheWheelAndTheRegistryPack(t *testing.T) {
	r, binary := newWheelRelease(t)
	if err := errors.Join(r.pack(t.Context(), built{"windows", "amd64", binary, nil}), r.rest()); err != nil {
		t.Fatal(err)
	}
	requireEntry(t, os.DirFS(r.out), sumsFile, "-win_amd64.whl\n")
	requireEntry(t, os.DirFS(r.out), sumsFile, "distorch-comfyui-registry.zip\n")
}

func TestNoWheelWithoutANameOrAPlatform(t *testing.T) {
	r, binary := newWheelRelease(t)
	unnamed := release{version: r.version, out: r.out}
	for _, err := range []error{
		r.writeWheel(built{"freebsd", "amd64", binary, nil}),
		unnamed.writeWheel(built{"linux", "amd64", binary, nil}),
		unnamed.writeRegistryPack(),
	} {
		if err != nil {
			t.Error(err)
		}
	}
	if files, err := os.ReadDir(r.out); err != nil || len(files) > 0 {
		t.Errorf("wrote %v (%v)", files, err)
	}
}

func TestWheelProject(t *testing.T) {
	for version, want := range map[string]string{
		"0.2.0": "0.2.0", "0.2.0+7622bbe2c9f3.dirty": "0.2.0+7622bbe2c9f3.dirty", "1.0.0-beta.12": "1.0.0b12", "1.0.0-rc.1+devel": "1.0.0rc1+devel",
	} {
		if got, err := newWheelProject("an-example", version); err != nil || got.version != want {
			t.Errorf("%s becomes %q (%v), want %q", version, got.version, err, want)
		}
	}
	for _, tc := range []struct{ name, version, want string }{
		{"distorch", "0.2.0", "unrelated project"},
		{"Distorch", "0.2.0", "lower-case"},
		{"two words", "0.2.0", "WHEEL_NAME=two words"},
		{"../up", "0.2.0", "WHEEL_NAME=../up"},
		{"an-example", "0.2.0-nightly", "the file VERSION"},
	} {
		err := run(t.Context(), []string{"-wheel-name", tc.name, "-version", tc.version, "-out", t.TempDir(), "linux/amd64"})
		if err == nil || !strings.Contains(err.Error(), tc.want) {
			t.Errorf("%+v: %v", tc, err)
		}
	}
}
