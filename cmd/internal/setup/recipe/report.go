// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recipe

import (
	"errors"
	"fmt"
	"regexp"
	"strings"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	maxPacks = 256
	// updatedDigest is reported for a pack whose files are newer than the running ComfyUI.
	updatedDigest = "updated"
)

// unsafeCharacter matches what a reported name may not put on a screen.
var unsafeCharacter = regexp.MustCompile(`[^\w.-]`)

// Report is the validated description of the ComfyUI that sends jobs. Its Version is empty if there is none.
type Report struct {
	Recipe
	// Names has the sender's folder of each pack in Packs.
	Names map[Pack]string
	// Refusals has a sentence with the fix for each pack that cannot be installed, by the sender's folder.
	Refusals map[string]string
}

// ReadReport validates what a client has reported. Nothing in the result has bypassed the patterns of this package.
func ReadReport(reported *pb.ClientComfyUI) (Report, error) {
	if reported == nil {
		return Report{}, errors.New("the other PC has not reported its ComfyUI; start ComfyUI there, with the same version of distorch")
	}
	if err := CheckVersion(reported.Version); err != nil {
		return Report{}, fmt.Errorf("on the other PC, %w", err)
	}
	r := Report{Recipe: Recipe{Version: reported.Version}, Names: map[Pack]string{}, Refusals: map[string]string{}}
	for _, each := range reported.Packs[:min(len(reported.Packs), maxPacks)] {
		name := unsafeCharacter.ReplaceAllString(fmt.Sprintf("%.64s", each.GetName()), "_")
		pack := Pack{strings.TrimSuffix(each.GetSource(), ".git"), each.GetRevision(), each.GetDigest()}
		err := checkReported(pack)
		if err == nil {
			err = r.add(pack)
		}
		if err != nil {
			r.Refusals[name] = fmt.Sprintf("The other PC's node pack %s %v there.", name, err)
		} else {
			r.Names[pack] = name
		}
	}
	return r, nil
}

// checkReported also requires the digest, by which the installer notices local changes.
func checkReported(pack Pack) error {
	const fix = "install it again with ComfyUI-Manager"
	switch err := pack.check(); {
	case pack.Source == "":
		return errors.New("has no known origin; " + fix)
	case pack.Digest == updatedDigest:
		return errors.New("has changed since ComfyUI's start; restart ComfyUI")
	case err != nil:
		return fmt.Errorf("%w; %s", err, fix)
	case pack.Digest == "":
		return errors.New("has no digest; " + fix)
	}
	return nil
}
