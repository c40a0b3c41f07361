// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/pyinstall"
)

var (
	// plainRequirement matches a name with optional extras, versions and a marker. It matches no option, path or URL.
	plainRequirement = regexp.MustCompile(`^[A-Za-z0-9][\w.-]*\s*(\[[\w, .-]*\])?\s*((===?|[<>!~]=|[<>])\s*[\w.*+!-]+\s*,?\s*)*(;[^@/\\]*)?$`)
	// fileRequirement matches a name that uv would take for a local file.
	fileRequirement = regexp.MustCompile(`(?i)^[\w.-]*\.(whl|zip|tar|gz|tgz|bz2|xz|zst)\b`)
	// torchPin matches PyTorch in completeFile, with its version and its build.
	torchPin = regexp.MustCompile(`(?m)^torch==[\w.]+(?:\+([\w.]+))?`)
)

// readRequirements returns the lines of a folder's requirements.txt that name a package of the index. Other lines
// would fetch code from an address that the consent does not name.
func readRequirements(folder string) (string, error) {
	content, err := os.ReadFile(filepath.Join(folder, "requirements.txt"))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}
	var kept strings.Builder
	for line := range strings.Lines(strings.TrimPrefix(string(content), "\ufeff")) {
		line, _, _ = strings.Cut(line, "#")
		if line = strings.TrimSpace(line); plainRequirement.MatchString(line) && !fileRequirement.MatchString(line) {
			kept.WriteString(line + "\n")
		}
	}
	return kept.String(), nil
}

// installLibraries gives an installation a virtual environment of its own, which falls back to the packages of the
// agent's environment. So PyTorch is stored once, and no requirement changes a package that the agent uses.
func (p Plan) installLibraries(ctx context.Context, c *ComfyUI, report func(screen.Progress)) error {
	shared, err := os.ReadFile(p.path(completeFile))
	if err != nil {
		return err
	}
	if err := p.installUV(ctx, report); err != nil {
		return err
	}
	report(screen.Progress{Text: "Choosing packages"})
	locked, err := p.resolveLibraries(ctx, c, string(shared))
	if err != nil {
		return err
	}
	locked = locked.without(string(shared))
	if err := p.downloadWheels(ctx, "ComfyUI's libraries", locked.wheels, report); err != nil {
		return err
	}
	report(screen.Progress{Text: "Unpacking ComfyUI's libraries"})
	if _, err := p.runProgram(ctx, "", p.uvPath(), "venv", c.venv(), "--no-project", "--python", pyinstall.VenvPython(p.dir)); err != nil {
		return fmt.Errorf("cannot create ComfyUI's Python. Try again, and delete %s first if this repeats. Cause: %w", p.dir, err)
	}
	if err := p.unpackPackages(ctx, locked, c.venv()); err != nil {
		return err
	}
	return linkPackages(c.venv(), p.dir)
}

// resolveLibraries returns the packages of ComfyUI and its packs for the installed PyTorch. If they conflict, it adds
// the packs one at a time, and leaves out each pack that has no solution with the earlier ones.
func (p Plan) resolveLibraries(ctx context.Context, c *ComfyUI, shared string) (lock, error) {
	pin := torchPin.FindStringSubmatch(shared)
	if pin == nil {
		return lock{}, fmt.Errorf("%s does not list PyTorch. Delete %s, and try again", p.path(completeFile), p.dir)
	}
	resolve := func(requirements string) (lock, error) { return p.resolve(ctx, pin[0]+"\n"+requirements, pin[1]) }
	accepted, err := readRequirements(c.source())
	if err != nil {
		return lock{}, err
	}
	packs := c.listKeptPacks()
	byPack := make([]string, len(packs))
	for i, pack := range packs {
		if byPack[i], err = readRequirements(c.packFolder(pack.Folder())); err != nil {
			return lock{}, err
		}
	}
	if locked, err := resolve(accepted + strings.Join(byPack, "")); !errors.Is(err, errUnsatisfiable) {
		return locked, err
	}
	locked, err := resolve(accepted)
	if errors.Is(err, errUnsatisfiable) {
		return lock{}, fmt.Errorf("the libraries of ComfyUI %s do not exist for this PC's PyTorch. Delete %s, and try again. Cause: %w", c.Version, p.dir, err)
	}
	for i := 0; i < len(packs) && err == nil; i++ {
		var with lock
		if with, err = resolve(accepted + byPack[i]); err == nil {
			locked, accepted = with, accepted+byPack[i]
		} else if errors.Is(err, errUnsatisfiable) {
			err = c.skipIfUnusable(packs[i], p.explainConflict(ctx, accepted+byPack[i], pin[1]))
		}
	}
	return locked, err
}

// explainConflict returns an unusableError for requirements that have no solution with the installed PyTorch.
func (p Plan) explainConflict(ctx context.Context, requirements, backend string) error {
	_, err := p.resolve(ctx, requirements, backend)
	switch {
	case err == nil:
		return unusableError("would replace PyTorch; update it on the other PC, or " + ownersFix)
	case errors.Is(err, errUnsatisfiable):
		return unusableError("needs libraries that conflict with others or have no build for this PC; update it on the other PC, or " + ownersFix)
	}
	return err
}

// linkPackages appends the packages of the environment shared to Python's path in venv. The path is relative, because
// Pythons disagree about the encoding of a .pth file.
func linkPackages(venv, shared string) error {
	for _, pattern := range []string{"lib/python*/site-packages", "Lib/site-packages"} {
		if found, _ := fs.Glob(os.DirFS(venv), pattern); len(found) > 0 { //nolint:errcheck // the patterns are valid
			relative, err := filepath.Rel(venv, filepath.Join(shared, found[0]))
			if err != nil {
				return err
			}
			line := fmt.Sprintf("import os, site, sys; site.addsitedir(os.path.join(sys.prefix, %q))\n", filepath.ToSlash(relative))
			return os.WriteFile(filepath.Join(venv, found[0], "distorch-pytorch.pth"), []byte(line), 0o644)
		}
	}
	return fmt.Errorf("%s has no folder site-packages. Delete %s, and try again", venv, shared)
}
