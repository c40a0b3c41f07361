// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recipe

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

const maxSubmodules = 16

// pathPattern matches a relative path without hidden folders, so it can neither leave its pack nor name .git.
var pathPattern = regexp.MustCompile(`^\w(?:[\w.-]{0,98}\w)?(?:/\w(?:[\w.-]{0,98}\w)?){0,9}$`)

// Submodule is a git submodule of a pack, or of another of its submodules.
type Submodule struct {
	Path     string `json:"path"`     // from the pack's folder, with slashes
	Source   string `json:"source"`   // its repository's https address
	Revision string `json:"revision"` // the commit
}

// Repository returns the submodule as a pack, so that it gets a pack's checks.
func (s Submodule) Repository() Pack { return Pack{Source: s.Source, Revision: s.Revision} }

// addSubmodule keeps the submodules sorted by their paths, so each follows the one that contains it.
func (p *Pack) addSubmodule(path, source, revision string) {
	p.Submodules = append(p.Submodules, Submodule{path, strings.TrimSuffix(source, ".git"), revision})
	slices.SortFunc(p.Submodules, func(a, b Submodule) int { return strings.Compare(a.Path, b.Path) })
}

// FindParent returns the repository that contains one of the pack's submodules, and that repository's folder in the
// pack. The folder is empty or ends with a slash.
func (p Pack) FindParent(s Submodule) (parent Pack, folder string) {
	for _, outer := range slices.Backward(p.Submodules) {
		if strings.HasPrefix(s.Path, outer.Path+"/") {
			return outer.Repository(), outer.Path + "/"
		}
	}
	return p, ""
}

// checkSubmodules returns an error that continues a sentence that begins with the pack's name.
func (p Pack) checkSubmodules() error {
	switch {
	case len(p.Submodules) > maxSubmodules:
		return fmt.Errorf("has more than %d git submodules", maxSubmodules)
	case len(p.Submodules) > 0 && !p.IsFromGit():
		return errors.New("has git submodules, but is not from git")
	}
	isTaken := map[string]bool{}
	for _, s := range p.Submodules {
		if !pathPattern.MatchString(s.Path) || isTaken[strings.ToLower(s.Path)] {
			return errors.New("has a git submodule without a valid folder of its own")
		}
		isTaken[strings.ToLower(s.Path)] = true
		if !s.Repository().IsFromGit() {
			return fmt.Errorf("has the git submodule %s, which has no https address of a repository", s.Path)
		}
		if err := s.Repository().check(); err != nil {
			return fmt.Errorf("has the git submodule %s, which %w", s.Path, err)
		}
	}
	return nil
}
