// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"cmp"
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
	// verifiedDir has an empty file for each successful check, because the API allows only 60 requests an hour.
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
	if repository == "" {
		return nil
	}
	return h.verifyOnce(pack, "", func() error {
		var comparison struct{ Status string }
		address := fmt.Sprintf("%s/repos/%s/compare/HEAD...%s?per_page=1", gitHubAPI, repository, pack.Revision)
		err := h.plan.readAnswer(ctx, address, fetch.AllHosts, &comparison)
		if err != nil && !errors.Is(err, fetch.ErrNotFound) { // Commits without a common ancestor are not found.
			return err
		}
		if comparison.Status != "behind" && comparison.Status != "identical" {
			return errForeignCommit
		}
		return nil
	})
}

// verifyOnce runs a check of a pack's commit, unless it has succeeded before. subject distinguishes the checks of one
// commit. After GitHub's rate limit is reached, no further check runs for a pack there.
func (h *historyCheck) verifyOnce(pack recipe.Pack, subject string, check func() error) error {
	repository := pack.GitHubRepository()
	marker := fmt.Sprintf("%x", sha256.Sum256([]byte(cmp.Or(repository, pack.Source)+"@"+pack.Revision+subject)))
	folder := h.plan.path(verifiedDir)
	if exists(folder, marker) {
		return nil
	}
	if h.isRateLimited && repository != "" {
		return fetch.ErrRateLimited
	}
	if err := check(); err != nil {
		h.isRateLimited = h.isRateLimited || repository != "" && errors.Is(err, fetch.ErrRateLimited)
		return err
	}
	return errors.Join(os.MkdirAll(folder, 0o755), os.WriteFile(filepath.Join(folder, marker), nil, 0o644))
}
