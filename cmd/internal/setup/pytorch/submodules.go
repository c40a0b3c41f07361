// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/distorch/distorch/agent/fetch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
)

// These limit the listing of a folder at GitLab.
const (
	gitLabPageSize = 100
	maxGitLabPages = 20
)

var errUnpinned = errors.New("the parent's commit has another address or commit for the submodule")

var (
	gitSection = regexp.MustCompile(`(?m)^\s*\[`)
	gitSetting = regexp.MustCompile(`(?m)^\s*(path|url)\s*=\s*"?([^\s"]+)`)
	sshPrefix  = regexp.MustCompile(`^(?:ssh://)?git@([\w.-]+)[:/]`)
)

// downloadSubmodule unpacks a submodule into its pack's folder, because archives omit submodules. It contacts the
// submodule's host only if the parent's commit pins that address and commit.
func (p Plan) downloadSubmodule(ctx context.Context, pack recipe.Pack, s recipe.Submodule, packFolder string, history *historyCheck) error {
	parent, parentFolder := pack.FindParent(s)
	inParent := strings.TrimPrefix(s.Path, parentFolder)
	modules, err := os.ReadFile(filepath.Join(packFolder, parentFolder, ".gitmodules"))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if !strings.EqualFold(findSubmoduleSource(string(modules), inParent, parent.Source), s.Source) {
		return errUnpinned
	}
	if err := history.verifyOnce(parent, "/"+inParent+"@"+s.Revision, func() error {
		pinned, err := p.readPinnedCommit(ctx, parent, inParent)
		if errors.Is(err, fetch.ErrNotFound) || err == nil && pinned != s.Revision {
			return errUnpinned
		}
		return err
	}); err != nil {
		return err
	}
	return p.downloadSource(ctx, s.Repository(), filepath.Join(packFolder, s.Path), history)
}

// findSubmoduleSource returns the address that a .gitmodules file has for a folder, or "". It converts ssh and
// relative addresses to https.
func findSubmoduleSource(modules, folder, parentSource string) string {
	for _, section := range gitSection.Split(modules, -1) {
		values := map[string]string{}
		for _, setting := range gitSetting.FindAllStringSubmatch(section, -1) {
			values[setting[1]] = setting[2]
		}
		if values["path"] != folder {
			continue
		}
		source := sshPrefix.ReplaceAllString(values["url"], "https://$1/")
		if strings.HasPrefix(source, "../") || strings.HasPrefix(source, "./") {
			source = "https://" + path.Join(strings.TrimPrefix(parentSource, "https://"), source)
		}
		return strings.TrimSuffix(strings.TrimSuffix(source, "/"), ".git")
	}
	return ""
}

// readPinnedCommit returns the commit that a repository's commit records for the submodule in a folder, or "".
// Gitea and Forgejo answer in GitHub's form.
func (p Plan) readPinnedCommit(ctx context.Context, parent recipe.Pack, folder string) (string, error) {
	host, repository, _ := strings.Cut(strings.TrimPrefix(parent.Source, "https://"), "/")
	if isOnGitLab(parent) {
		project := fmt.Sprintf("https://%s/api/v4/projects/%s", host, url.PathEscape(repository))
		return p.readGitLabCommit(ctx, project, parent.Revision, folder)
	}
	api, scope := "https://"+host+"/api/v1", p.packScope
	if parent.GitHubRepository() != "" {
		api, scope = gitHubAPI, fetch.AllHosts
	}
	var entry struct{ Type, SHA string }
	err := p.readAnswer(ctx, fmt.Sprintf("%s/repos/%s/contents/%s?ref=%s", api, repository, folder, parent.Revision), scope, &entry)
	if err != nil || entry.Type != "submodule" {
		return "", err
	}
	return entry.SHA, nil
}

// readGitLabCommit searches the listing of the folder that contains the submodule.
func (p Plan) readGitLabCommit(ctx context.Context, project, revision, folder string) (string, error) {
	outer, _ := path.Split(folder)
	address := fmt.Sprintf("%s/repository/tree?ref=%s&path=%s&per_page=%d", project, revision, strings.TrimSuffix(outer, "/"), gitLabPageSize)
	for page := 1; page <= maxGitLabPages; page++ {
		var entries []struct{ ID, Type, Path string }
		if err := p.readAnswer(ctx, fmt.Sprint(address, "&page=", page), p.packScope, &entries); err != nil {
			return "", err
		}
		for _, entry := range entries {
			if entry.Path == folder && entry.Type == "commit" {
				return entry.ID, nil
			}
		}
		if len(entries) < gitLabPageSize {
			break
		}
	}
	return "", nil
}
