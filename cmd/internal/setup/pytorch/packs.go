// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"archive/zip"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/distorch/distorch/agent/fetch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
)

const (
	registryAPI = "https://api.comfy.org"
	// maxAnswerBytes limits an API's answer. GitHub's comparisons include patches.
	maxAnswerBytes = 16 << 20
)

// The fixes for a pack that is left out.
const (
	sendersFix = "install it again from the Registry on the other PC"
	ownersFix  = "install it into a ComfyUI of your own on this PC instead"
)

// unusableError is a fault that concerns only one pack. It continues a sentence that begins with the pack's name.
type unusableError string

func (e unusableError) Error() string { return string(e) }

// errTemporary accompanies an unusableError that another attempt may not have.
var errTemporary = errors.New("temporary failure")

// skipIfUnusable leaves a pack out if err is an unusableError. It returns any other error.
func (c *ComfyUI) skipIfUnusable(pack recipe.Pack, err error) error {
	cause, isUnusable := errors.AsType[unusableError](err)
	if !isUnusable {
		return err
	}
	if c.Skipped == nil {
		c.Skipped = map[string]string{}
	}
	c.Skipped[pack.Folder()] = fmt.Sprintf("The node pack %s was left out, because it %s.", pack.Folder(), cause)
	return os.RemoveAll(c.packFolder(pack.Folder()))
}

func (c ComfyUI) listKeptPacks() []recipe.Pack {
	return slices.DeleteFunc(slices.Clone(c.Packs), func(pack recipe.Pack) bool { return c.Skipped[pack.Folder()] != "" })
}

// downloadPack unpacks a pack and its submodules into a new folder, and verifies their digest and their origins. None
// of their code runs.
func (p Plan) downloadPack(ctx context.Context, pack recipe.Pack, folder string, history *historyCheck) error {
	if err := p.downloadSource(ctx, pack, folder, history); err != nil {
		return p.explainDownload(ctx, err)
	}
	for _, s := range pack.Submodules {
		err := p.explainDownload(ctx, p.downloadSubmodule(ctx, pack, s, folder, history))
		if cause, isUnusable := errors.AsType[unusableError](err); isUnusable {
			return errors.Join(unusableError(fmt.Sprintf("has the git submodule %s, which %s", s.Path, cause)), err)
		}
		if err != nil {
			return err
		}
	}
	digest, err := digestPack(os.DirFS(folder))
	if err == nil && pack.Digest != "" && digest != pack.Digest {
		return unusableError("differs from its source, through local changes; " + sendersFix)
	}
	return err
}

// downloadSource unpacks the archive of one repository or Registry version, and verifies its origin.
func (p Plan) downloadSource(ctx context.Context, pack recipe.Pack, folder string, history *historyCheck) error {
	address, err := p.findArchive(ctx, pack)
	if err == nil {
		err = p.downloadArchive(ctx, address, p.packScope, folder, pack.IsFromGit())
	}
	if err == nil {
		err = history.verify(ctx, pack)
	}
	return err
}

// explainDownload converts an error that concerns only one pack to an unusableError. err may be nil.
func (p Plan) explainDownload(ctx context.Context, err error) error {
	retry := "add the packs again"
	if p.isFromSettings() {
		retry = "restart the agent"
	}
	switch {
	case errors.Is(err, errUnpinned):
		return unusableError("has another address or commit than the pack's commit records; " + sendersFix)
	case errors.Is(err, errForeignCommit):
		return unusableError("has a commit that is not on its repository's default branch, and may be a fork's; " + sendersFix)
	case errors.Is(err, fetch.ErrRateLimited):
		return errors.Join(unusableError("could not be downloaded and verified within its server's rate limit; "+retry+" in an hour"), errTemporary)
	case errors.Is(err, fetch.ErrPrivateHost):
		return unusableError("is on a host in a private network; " + sendersFix)
	case errors.Is(err, fetch.ErrNotFound):
		return unusableError("is not public at its source in that version; " + sendersFix)
	case errors.Is(err, zip.ErrFormat), errors.Is(err, errUnsafeArchive):
		return unusableError("has no usable zip archive at its source; " + ownersFix)
	case err != nil && (ctx.Err() != nil || isDiskFull(err)):
		return err
	case err != nil: // One unreachable server must not block all packs. Without a network, the next step fails.
		return errors.Join(unusableError(fmt.Sprintf("could not be downloaded (%.200s); %s later", err, retry)), errTemporary)
	}
	return err
}

func isOnGitLab(pack recipe.Pack) bool { return strings.HasPrefix(pack.Source, "https://gitlab.") }

// findArchive returns the address of a pack's zip archive. Gitea and Forgejo have GitHub's form.
func (p Plan) findArchive(ctx context.Context, pack recipe.Pack) (string, error) {
	if isOnGitLab(pack) {
		return fmt.Sprintf("%s/-/archive/%s/%s.zip", pack.Source, pack.Revision, pack.Folder()), nil
	}
	if pack.IsFromGit() {
		return fmt.Sprintf("%s/archive/%s.zip", pack.Source, pack.Revision), nil
	}
	var answer struct{ DownloadURL string }
	if err := p.readAnswer(ctx, fmt.Sprintf("%s/nodes/%s/install?version=%s", registryAPI, pack.Source, url.QueryEscape(pack.Revision)), fetch.AllHosts, &answer); err != nil {
		return "", err
	}
	if !strings.HasPrefix(answer.DownloadURL, "https://") {
		return "", errUnsafeArchive
	}
	return answer.DownloadURL, nil
}

// readAnswer decodes the JSON of an API.
func (p Plan) readAnswer(ctx context.Context, address string, scope fetch.Scope, answer any) error {
	body, err := p.openURL(ctx, address, scope)
	if err != nil {
		return err
	}
	defer body.Close()
	return json.NewDecoder(io.LimitReader(body, maxAnswerBytes)).Decode(answer)
}

// digestPack returns the digest of a pack's Python files, by which a guest child compares packs. It must equal
// digest_pack in the node pack's workers/planning/sources.py.
func digestPack(pack fs.FS) (string, error) {
	var names []string
	err := fs.WalkDir(pack, ".", func(name string, e fs.DirEntry, err error) error {
		switch {
		case err != nil || name == ".":
			return err
		case e.IsDir() && (strings.HasPrefix(e.Name(), ".") || slices.Contains([]string{"__pycache__", "node_modules", "tests"}, e.Name())):
			return fs.SkipDir
		case !e.IsDir() && strings.HasSuffix(name, ".py"):
			names = append(names, name)
		}
		return nil
	})
	if err != nil {
		return "", err
	}
	slices.Sort(names)
	sum := sha256.New()
	for _, name := range names {
		text, err := fs.ReadFile(pack, name)
		if err != nil {
			return "", err
		}
		content := sha256.Sum256(bytes.ReplaceAll(text, []byte("\r\n"), []byte("\n")))
		sum.Write(append([]byte(name), content[:]...))
	}
	return fmt.Sprintf("%x", sum.Sum(nil)), nil
}
