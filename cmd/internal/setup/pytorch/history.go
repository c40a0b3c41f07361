// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/distorch/distorch/agent/fetch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
)

const (
	gitHubAPI = "https://api.github.com"
	// verifiedDir has an empty file for each verified commit, because the API allows only 60 requests an hour.
	verifiedDir = ownerDir + "/verified-commits"
)

var errForeignCommit = errors.New("the commit is not on the repository's default branch")

// historyCheck verifies the packs of one installation. GitHub serves every fork's commits at the parent's address, so
// a download does not prove that a commit belongs to the repository that the consent names.
type historyCheck struct {
	plan          Plan
	isRateLimited bool
}

// verify returns errForeignCommit for a pack on GitHub whose commit is not in its default branch's history.
func (h *historyCheck) verify(ctx context.Context, pack recipe.Pack) error {
	repository := pack.GitHubRepository()
	marker := fmt.Sprintf("%x", sha256.Sum256([]byte(repository+"@"+pack.Revision)))
	folder := h.plan.path(verifiedDir)
	if repository == "" || exists(folder, marker) {
		return nil
	}
	if h.isRateLimited {
		return fetch.ErrRateLimited
	}
	var comparison struct{ Status string }
	err := h.plan.readAnswer(ctx, fmt.Sprintf("%s/repos/%s/compare/HEAD...%s?per_page=1", gitHubAPI, repository, pack.Revision), &comparison)
	h.isRateLimited = errors.Is(err, fetch.ErrRateLimited)
	if err != nil && !errors.Is(err, fetch.ErrNotFound) { // Commits without a common ancestor are not found.
		return err
	}
	if comparison.Status != "behind" && comparison.Status != "identical" {
		return errForeignCommit
	}
	return errors.Join(os.MkdirAll(folder, 0o755), os.WriteFile(filepath.Join(folder, marker), nil, 0o644))
}
