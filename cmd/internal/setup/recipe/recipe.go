// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package recipe names a ComfyUI release and node packs that distorch can install, and describes them for a consent.
// Recipes come from another PC or from settings, so every value is validated here. The package does no I/O.
//
// The setup manager, its installer and the configuration import it.
package recipe

import (
	"crypto/sha256"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Repository is the only source of ComfyUI. Only its tags are used, because GitHub also serves the commits of every
// fork at this address.
const Repository = "https://github.com/Comfy-Org/ComfyUI"

// minMinor is the oldest release 0.N that can run a guest child.
const minMinor = 48

var versionPattern = regexp.MustCompile(`^(\d{1,4})\.(\d{1,4})\.\d{1,4}$`)

// Recipe is a release of ComfyUI with node packs.
type Recipe struct {
	Version string `json:"version"`
	Packs   []Pack `json:"packs,omitempty"` // sorted by their folders
}

// Parse returns the recipe for a version, and for packs in the form of Pack.String.
func Parse(version string, packs []string) (Recipe, error) {
	if err := CheckVersion(version); err != nil {
		return Recipe{}, err
	}
	r := Recipe{Version: version}
	for _, text := range packs {
		pack, err := ParsePack(text)
		if err == nil {
			err = r.add(pack)
		}
		if err != nil {
			return Recipe{}, fmt.Errorf("the node pack %.200q %w", text, err)
		}
	}
	return r, nil
}

// CheckVersion returns an error unless a text names a release that can run a guest child.
func CheckVersion(version string) error {
	match := versionPattern.FindStringSubmatch(version)
	if match == nil {
		return fmt.Errorf("%.40q is not a release of ComfyUI; use a release such as 0.50.0", version)
	}
	major, _ := strconv.Atoi(match[1]) //nolint:errcheck // the pattern has only digits
	minor, _ := strconv.Atoi(match[2]) //nolint:errcheck // the same
	if major == 0 && minor < minMinor {
		return fmt.Errorf("version %s of ComfyUI cannot run jobs; use 0.%d or newer", version, minMinor)
	}
	return nil
}

// add inserts a valid pack. Its error continues a sentence that begins with the pack's name.
func (r *Recipe) add(pack Pack) error {
	folder := strings.ToLower(pack.Folder())
	i, isTaken := slices.BinarySearchFunc(r.Packs, folder, func(p Pack, folder string) int {
		return strings.Compare(strings.ToLower(p.Folder()), folder)
	})
	if isTaken || folder == OwnPack {
		return fmt.Errorf("needs the folder %s, which another pack has; remove one of them", pack.Folder())
	}
	r.Packs = slices.Insert(r.Packs, i, pack)
	return nil
}

// ListPacks returns the packs in the form that Parse takes.
func (r Recipe) ListPacks() (texts []string) {
	for _, pack := range r.Packs {
		texts = append(texts, pack.String())
	}
	return texts
}

// ID returns a digest of the recipe. A consent is valid for one ID.
func (r Recipe) ID() string {
	sum := sha256.Sum256([]byte(strings.Join(append(r.ListPacks(), r.Version), "\n")))
	return fmt.Sprintf("%x", sum[:16])
}

// PackWarning belongs to every consent that has packs.
const PackWarning = "A node pack can run any code on this PC, and read your files. Anyone who can use the other PC's " +
	"ComfyUI may be able to do so through it. Jobs may use the nodes of these packs and the compilers that they need, " +
	"and no other pack's nodes."

// Items lists the downloads for a consent.
func (r Recipe) Items() []string {
	items := []string{fmt.Sprintf("ComfyUI %s from %s, and its libraries from pypi.org", r.Version, Repository)}
	for _, pack := range r.Packs {
		items = append(items, pack.describe())
		for _, s := range pack.Submodules {
			items = append(items, fmt.Sprintf("The git submodule %s/%s from %s, commit %s", pack.Folder(), s.Path, s.Source, s.Revision))
		}
	}
	return items
}
