// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"cmp"
	"fmt"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/pelletier/go-toml/v2"
)

var wheelName = regexp.MustCompile(`^\w[\w.+!-]*\.whl$`)

// lock is the result of a resolution.
type lock struct {
	wheels       []wheel // a package can have several that fit this PC, of which uv installs the best
	requirements string  // exact versions and checksums, in pip's format
}

// without returns the packages that the requirements of another lock do not have in the same version.
func (l lock) without(installed string) (rest lock) {
	var kept strings.Builder
	for line := range strings.Lines(l.requirements) {
		if pin, _, _ := strings.Cut(line, " "); !strings.Contains("\n"+installed, "\n"+pin+" ") {
			kept.WriteString(line)
		}
	}
	rest.requirements = kept.String()
	for _, w := range l.wheels {
		if strings.Contains(rest.requirements, w.sha256) {
			rest.wheels = append(rest.wheels, w)
		}
	}
	return rest
}

// parseLock reads a pylock.toml (PEP 751) whose paths are relative to dir. It refuses a wheel that cannot be verified.
func parseLock(content []byte, dir string) (lock, error) {
	var file struct {
		Packages []struct {
			Name, Version string
			Wheels        []struct {
				URL, Path string
				Size      int64
				Hashes    map[string]string
			}
		}
	}
	if err := toml.Unmarshal(content, &file); err != nil {
		return lock{}, fmt.Errorf("cannot read uv's list of packages: %w", err)
	}
	var wheels []wheel
	var requirements strings.Builder
	for _, pkg := range file.Packages {
		fmt.Fprintf(&requirements, "%s==%s", pkg.Name, pkg.Version)
		for _, entry := range pkg.Wheels {
			if !filepath.IsAbs(entry.Path) {
				entry.Path = filepath.Join(dir, entry.Path)
			}
			w := wheel{url: cmp.Or(entry.URL, fileURL(entry.Path)), sha256: entry.Hashes["sha256"], size: entry.Size}
			if w.sha256 == "" || !wheelName.MatchString(w.name()) {
				return lock{}, fmt.Errorf("the package index lists %s %s without a checksum or a valid file name. Try again later, or install ComfyUI on this PC, which brings its own PyTorch", pkg.Name, pkg.Version)
			}
			wheels = append(wheels, w)
			fmt.Fprintf(&requirements, " --hash=sha256:%s", w.sha256)
		}
		requirements.WriteByte('\n')
	}
	return lock{wheels, requirements.String()}, nil
}
