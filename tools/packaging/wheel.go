// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"archive/zip"
	"bytes"
	"compress/flate"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

// wheelPlatform has Go's and Python's names for a system that gets a wheel.
type wheelPlatform struct {
	target               string // OS/ARCH
	sysPlatform, machine string // the values of the markers sys_platform and platform_machine
	tags                 string // the wheel's platform tags, joined by full stops
}

// The Linux program is static, so it runs with any C library. Go 1.27 needs macOS 13.
var wheelPlatforms = []wheelPlatform{
	{"linux/amd64", "linux", "x86_64", "manylinux_2_17_x86_64.musllinux_1_1_x86_64"},
	{"linux/arm64", "linux", "aarch64", "manylinux_2_17_aarch64.musllinux_1_1_aarch64"},
	{"darwin/arm64", "darwin", "arm64", "macosx_13_0_arm64"},
	{"windows/amd64", "win32", "AMD64", "win_amd64"},
}

const wheelMetadata = `Metadata-Version: 2.1
Name: %s
Version: %s
Summary: The distorch program, for its ComfyUI node pack
License: Apache-2.0. LICENSES-OF-LIBRARIES.txt has the terms of the embedded works.
Description-Content-Type: text/plain

This package contains the program that the ComfyUI node pack distorch runs. It has no Python code.
Install the node pack, which depends on the matching version of this package.
`

var (
	normalisedName = regexp.MustCompile(`^[a-z0-9]+(-[a-z0-9]+)*$`)
	programVersion = regexp.MustCompile(`^(\d+\.\d+\.\d+)(?:-(?:(a)lpha|(b)eta|(rc))\.(\d+))?(\+[a-z0-9]+(?:\.[a-z0-9]+)*)?$`)
)

// wheelProject is the PyPI project of a release's wheels. The zero value means that no wheel is built.
type wheelProject struct {
	name    string
	version string // in the form of PEP 440
}

// newWheelProject validates the setting WHEEL_NAME, and converts the program's version.
func newWheelProject(name, version string) (wheelProject, error) {
	switch {
	case name == "":
		return wheelProject{}, nil
	case name == "distorch":
		return wheelProject{}, errors.New("WHEEL_NAME=distorch is an unrelated project on PyPI; name a project that you own")
	case !normalisedName.MatchString(name):
		return wheelProject{}, fmt.Errorf("WHEEL_NAME=%s is not a normalised project name; use lower-case letters and digits, with single hyphens between them", name)
	}
	parts := programVersion.FindStringSubmatch(version)
	if parts == nil {
		return wheelProject{}, fmt.Errorf("a wheel cannot have the version %s; write one such as 1.2.3 or 1.2.3-beta.4 into the file VERSION", version)
	}
	return wheelProject{name, strings.Join(parts[1:], "")}, nil
}

// writeWheel writes the wheel of a program, unless the release or the system has none. The wheel installs one folder,
// with the files that a pack archive has in bin. comfyui/comfy_internals/host/wheel.py finds it by the project's name.
func (r *release) writeWheel(p built) error {
	i := slices.IndexFunc(wheelPlatforms, func(w wheelPlatform) bool { return w.target == p.system+"/"+p.arch })
	if r.wheel.name == "" || i < 0 {
		return nil
	}
	folder := strings.ReplaceAll(r.wheel.name, "-", "_")
	files, err := r.bundleProgram(p, folder+"/")
	if err != nil {
		return err
	}
	format := []byte("Wheel-Version: 1.0\nGenerator: distorch-packaging\nRoot-Is-Purelib: false\n")
	for tag := range strings.SplitSeq(wheelPlatforms[i].tags, ".") {
		format = fmt.Appendf(format, "Tag: py3-none-%s\n", tag)
	}
	stem := folder + "-" + r.wheel.version
	files = append(files,
		file{stem + ".dist-info/METADATA", fmt.Appendf(nil, wheelMetadata, r.wheel.name, r.wheel.version), false},
		file{stem + ".dist-info/WHEEL", format, false},
	)
	files = append(files, makeRecord(stem+".dist-info/RECORD", files))
	return r.write(filepath.Join(r.out, stem+"-py3-none-"+wheelPlatforms[i].tags+".whl"), zipWithoutDescriptors, files)
}

// makeRecord returns a wheel's list of its files, with their checksums and sizes.
func makeRecord(name string, files []file) file {
	var lines []byte
	for _, f := range files {
		digest := sha256.Sum256(f.content)
		lines = fmt.Appendf(lines, "%s,sha256=%s,%d\n", f.name, base64.RawURLEncoding.EncodeToString(digest[:]), len(f.content))
	}
	return file{name, fmt.Appendf(lines, "%s,,\n", name), false}
}

// zipWithoutDescriptors writes a zip file with each entry's sizes in its header. PyPI refuses a wheel with data
// descriptors, which zip.Writer.CreateHeader always writes.
func zipWithoutDescriptors(w io.Writer, date time.Time, files []file) error {
	const deflateVersion = 20 // of the zip format
	z := zip.NewWriter(w)
	for _, f := range files {
		compressed, err := deflate(f.content)
		if err != nil {
			return err
		}
		header := &zip.FileHeader{
			Name: f.name, Method: zip.Deflate, CreatorVersion: deflateVersion, ReaderVersion: deflateVersion,
			CRC32: crc32.ChecksumIEEE(f.content), CompressedSize64: uint64(len(compressed)), UncompressedSize64: uint64(len(f.content)),
		}
		header.SetMode(f.mode())
		header.SetModTime(date) //nolint:staticcheck // CreateRaw ignores the field Modified.
		entry, err := z.CreateRaw(header)
		if err != nil {
			return err
		}
		if _, err := entry.Write(compressed); err != nil {
			return err
		}
	}
	return z.Close()
}

func deflate(content []byte) ([]byte, error) {
	var compressed bytes.Buffer
	w, err := flate.NewWriter(&compressed, flate.DefaultCompression)
	if err != nil {
		return nil, err
	}
	_, err = w.Write(content)
	err = errors.Join(err, w.Close())
	return compressed.Bytes(), err
}
