// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	carried "github.com/distorch/distorch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
	"github.com/distorch/distorch/internal/base/pyinstall"
	"github.com/distorch/distorch/internal/base/wholefile"
)

// startTimeout limits the test start of ComfyUI, because a pack's import may hang.
const startTimeout = 15 * time.Minute

// Offer is the part of a ComfyUI's description for guest children that the setup reads. The node pack writes it.
type Offer struct {
	Refusal string // why no guest can start, or empty
	Setup   struct {
		Packs map[string]string // the paths of the imported packs, by name
	}
}

// ReadOffer reads the file that a guest command names.
func ReadOffer(path string) (offer Offer, _ error) {
	content, err := wholefile.Read(path)
	if err != nil {
		return offer, err
	}
	err = json.Unmarshal(content, &offer)
	return offer, err
}

// addOwnPack copies distorch's node pack into an installation, and starts that ComfyUI once. The pack then writes the
// offer, which shows whether each pack could be imported.
func (p Plan) addOwnPack(ctx context.Context, c *ComfyUI) error {
	folder := c.packFolder(recipe.OwnPack)
	files, err := fs.Sub(carried.NodePack, "comfyui")
	if err == nil {
		err = errors.Join(os.RemoveAll(c.offerFile()), os.RemoveAll(folder), os.CopyFS(folder, files))
	}
	if err != nil {
		return fmt.Errorf("cannot copy distorch's node pack: %w. Close the programs that use that folder, and try again", err)
	}
	args := []string{"-I", filepath.Join(folder, "setup", "describe_guest.py"), filepath.Join(c.source(), "main.py")}
	if c.UsesCPU {
		args = append(args, "--cpu")
	}
	// A pack may install further packs when it is imported. Those have no consent.
	args = append(args, "--disable-all-custom-nodes", "--whitelist-custom-nodes", recipe.OwnPack)
	for _, pack := range c.listKeptPacks() {
		args = append(args, pack.Folder())
	}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	_, startErr := p.runProgram(ctx, "", pyinstall.VenvPython(c.venv()), args...)
	offer, err := ReadOffer(c.offerFile())
	if err := errors.Join(startErr, err); err != nil {
		return fmt.Errorf("the installed ComfyUI %s does not start. Update the GPU's driver and distorch, and try again. Cause: %w", c.Version, err)
	}
	if offer.Refusal != "" {
		return fmt.Errorf("distorch cannot run jobs with ComfyUI %s. Update distorch on both PCs. Cause: %s", c.Version, offer.Refusal)
	}
	for _, pack := range c.listKeptPacks() {
		if offer.Setup.Packs[pack.Folder()] == "" {
			if err := c.skipIfUnusable(pack, unusableError("fails when ComfyUI imports it, perhaps for a library that is not on pypi.org; "+ownersFix)); err != nil {
				return err
			}
		}
	}
	c.OwnPackDigest = digestOwnPack()
	return nil
}
