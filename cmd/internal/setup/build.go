// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"crypto/sha256"
	"encoding/hex"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"

	carried "github.com/distorch/distorch"
)

// buildFile describes the program's copy. It is in the manager's folder.
const buildFile = "build.json"

// commitTime is the Unix time of this build's commit. The Makefile sets it with -X. Other builds leave it empty.
var commitTime string

// build identifies a program and orders it among others.
type build struct {
	Version    string `json:"version"`
	CommitUnix int64  `json:"commit_unix"` // 0 if it is unknown
	SHA256     string `json:"sha256"`
}

func describeThisBuild() build {
	seconds, _ := strconv.ParseInt(commitTime, 10, 64) //nolint:errcheck // It is 0 if the time is unknown.
	return build{Version: carried.Release(), CommitUnix: seconds}
}

// isNewerThan compares the release numbers, and then the commit times. Builds of unknown order are not newer.
func (b build) isNewerThan(other build) bool {
	if order := slices.Compare(parseRelease(b.Version), parseRelease(other.Version)); order != 0 {
		return order > 0
	}
	return other.CommitUnix != 0 && b.CommitUnix > other.CommitUnix
}

// parseRelease returns the leading numbers of a version such as 0.2.0+7622bbe2c9f3.
func parseRelease(version string) (numbers []int) {
	if i := strings.IndexAny(version, "+-"); i >= 0 {
		version = version[:i]
	}
	for part := range strings.SplitSeq(version, ".") {
		number, err := strconv.Atoi(part)
		if err != nil {
			break
		}
		numbers = append(numbers, number)
	}
	return numbers
}

// hashFile returns a file's SHA-256 in hexadecimal, or "" if the file is unreadable.
func hashFile(path string) string {
	file, err := os.Open(path)
	if err != nil {
		return ""
	}
	defer file.Close()
	hash := sha256.New()
	if _, err := io.Copy(hash, file); err != nil {
		return ""
	}
	return hex.EncodeToString(hash.Sum(nil))
}
