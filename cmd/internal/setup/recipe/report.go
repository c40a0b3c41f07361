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
	// Names has the sender's folder of each pack in Packs, by Pack.Folder.
	Names map[string]string
	// Refusals has a sentence with the fix for each pack that cannot be installed, by the sender's folder.
	Refusals map[string]string
}

// ReportError is the error for a client whose ComfyUI cannot be installed. It includes the fix.
type ReportError string

func (e ReportError) Error() string { return string(e) }

// ReadReport validates what a client has reported. Nothing in the result has bypassed the patterns of this package.
// Each error is a ReportError.
func ReadReport(reported *pb.ClientComfyUI) (Report, error) {
	if reported == nil {
		return Report{}, ReportError("the other PC has not reported its ComfyUI; start ComfyUI there, with the same version of distorch")
	}
	if err := CheckVersion(reported.Version); err != nil {
		return Report{}, ReportError("on the other PC, " + err.Error())
	}
	r := Report{Recipe: Recipe{Version: reported.Version}, Names: map[string]string{}, Refusals: map[string]string{}}
	for _, each := range reported.Packs[:min(len(reported.Packs), maxPacks)] {
		name := unsafeCharacter.ReplaceAllString(fmt.Sprintf("%.64s", each.GetName()), "_")
		pack := Pack{Source: strings.TrimSuffix(each.GetSource(), ".git"), Revision: each.GetRevision(), Digest: each.GetDigest()}
		for _, s := range each.GetSubmodules()[:min(len(each.GetSubmodules()), maxSubmodules+1)] {
			pack.addSubmodule(s.GetPath(), s.GetSource(), s.GetRevision())
		}
		err := checkReported(pack)
		if err == nil {
			err = r.add(pack)
		}
		if err != nil {
			r.Refusals[name] = fmt.Sprintf("The other PC's node pack %s %v there.", name, err)
		} else {
			r.Names[pack.Folder()] = name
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
	if err := pack.checkSubmodules(); err != nil {
		return fmt.Errorf("%w; install it from the Registry", err)
	}
	return nil
}
