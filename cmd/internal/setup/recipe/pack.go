// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recipe

import (
	"errors"
	"fmt"
	"path"
	"regexp"
	"strings"
)

// OwnPack is the folder of distorch's node pack in custom_nodes.
const OwnPack = "distorch"

// word is a name that is safe in a URL, as an argument and as a folder.
const word = `[A-Za-z0-9](?:[\w.-]{0,98}\w)?`

var (
	// addressPattern excludes logins, queries, IP addresses and hosts without a domain.
	addressPattern = regexp.MustCompile(`^https://(?:[A-Za-z0-9-]{1,63}\.){1,5}[A-Za-z]{2,63}(?::\d{1,5})?(?:/` + word + `){2,5}$`)
	// gitHubHostPattern matches every host that serves the files of GitHub's forks.
	gitHubHostPattern = regexp.MustCompile(`(?i)^https://(?:[^/]+\.)?github(?:usercontent)?\.com[:/]`)
	gitHubPattern     = regexp.MustCompile(`(?i)^https://(?:www\.)?github\.com(?::443)?/([^/]+/[^/]+)$`)
	wordPattern       = regexp.MustCompile(`^` + word + `$`)
	commitPattern     = regexp.MustCompile(`^(?:[0-9a-f]{40}|[0-9a-f]{64})$`)
	revisionPattern   = regexp.MustCompile(`^\d[\w.+-]{0,63}$`)
	digestPattern     = regexp.MustCompile(`^[0-9a-f]{64}$`)
)

// Pack is one version of a node pack.
type Pack struct {
	Source   string `json:"source"`   // a git repository's https address, or an id in Comfy's Registry
	Revision string `json:"revision"` // the commit, or the Registry's version
	Digest   string `json:"digest"`   // SHA-256 of its Python files, in hex; optional beside a commit

	Submodules []Submodule `json:"submodules,omitempty"` // sorted by their paths
}

// ParsePack reads the form of Pack.String. Its error continues a sentence that begins with the pack's name.
func ParsePack(text string) (Pack, error) {
	var p Pack
	parts := strings.Split(text, ";")
	for _, submodule := range parts[1:] {
		folder, repository, _ := strings.Cut(submodule, "=")
		source, revision, _ := strings.Cut(repository, "@")
		p.addSubmodule(folder, source, revision)
	}
	text, p.Digest, _ = strings.Cut(parts[0], "#")
	p.Source, p.Revision, _ = strings.Cut(text, "@")
	p.Source = strings.TrimSuffix(p.Source, ".git")
	if err := p.check(); err != nil {
		return Pack{}, fmt.Errorf("%w; write https://HOST/OWNER/REPOSITORY@COMMIT, or ID@VERSION#DIGEST", err)
	}
	if err := p.checkSubmodules(); err != nil {
		return Pack{}, fmt.Errorf("%w; append each submodule as ;FOLDER=https://HOST/OWNER/REPOSITORY@COMMIT", err)
	}
	return p, nil
}

// String returns SOURCE@REVISION#DIGEST, followed by ;PATH=SOURCE@REVISION for each submodule.
func (p Pack) String() string {
	parts := []string{strings.TrimSuffix(p.Source+"@"+p.Revision+"#"+p.Digest, "#")}
	for _, s := range p.Submodules {
		parts = append(parts, s.Path+"="+s.Repository().String())
	}
	return strings.Join(parts, ";")
}

// Equal reports whether two packs have the same sources and versions.
func (p Pack) Equal(other Pack) bool { return p.String() == other.String() }

// IsFromGit reports whether the source is a repository, instead of the Registry.
func (p Pack) IsFromGit() bool { return addressPattern.MatchString(p.Source) }

// GitHubRepository returns OWNER/REPOSITORY for a valid pack on GitHub, and otherwise "".
func (p Pack) GitHubRepository() string {
	if match := gitHubPattern.FindStringSubmatch(p.Source); match != nil {
		return match[1]
	}
	return ""
}

// Folder returns the pack's name in custom_nodes.
func (p Pack) Folder() string { return path.Base(p.Source) }

func (p Pack) check() error {
	switch isFromGit := p.IsFromGit(); {
	case !isFromGit && !wordPattern.MatchString(p.Source):
		return errors.New("has neither a repository's https address nor an id in Comfy's Registry")
	case strings.HasSuffix(strings.ToLower(p.Source), ".git"): // Each parser strips one, and would change the source.
		return errors.New("has a name that ends in .git")
	case gitHubHostPattern.MatchString(p.Source) && p.GitHubRepository() == "":
		return errors.New("has an address at GitHub that is not a repository's")
	case isFromGit && !commitPattern.MatchString(p.Revision):
		return errors.New("has no full commit hash")
	case !isFromGit && !revisionPattern.MatchString(p.Revision):
		return errors.New("has no valid version")
	case !digestPattern.MatchString(p.Digest) && (p.Digest != "" || !isFromGit):
		return errors.New("has no valid digest")
	}
	return nil
}

func (p Pack) describe() string {
	if p.IsFromGit() {
		return fmt.Sprintf("The node pack %s, commit %s", p.Source, p.Revision)
	}
	return fmt.Sprintf("The node pack %s from Comfy's Registry, version %s, digest %s", p.Source, p.Revision, p.Digest)
}
