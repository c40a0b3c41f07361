// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package copier

import (
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/internal/copyplan"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// uploadSource stands for the coordinators, which serve uploaded LoRAs.
	uploadSource = "(coordinator)"
	// uploadDelay exceeds the pauses between the nodes of a prompt.
	uploadDelay = 2 * time.Second
)

// uploadCopies tracks the copies of the LoRAs that clients have uploaded. Those transfers are not paced,
// so they run only while no client uses a model.
type uploadCopies struct {
	holders   map[string][]string // node ids by digest, because the store has no such records
	idleSince time.Time           // zero while a client uses a model
}

// observe records the uploaded LoRAs and the claims of a state.
func (u *uploadCopies) observe(st *store.State) {
	holders := map[string][]string{}
	for _, spec := range st.Specs {
		for _, id := range uploadedLoRAs(spec.Value) {
			holders[id] = u.holders[id]
		}
	}
	if u.holders = holders; len(st.Claims) > 0 {
		u.idleSince = time.Time{}
	} else if u.idleSince.IsZero() {
		u.idleSince = time.Now()
	}
}

// isDelayed reports whether copies may begin soon without a change of the state.
func (u *uploadCopies) isDelayed() bool {
	return len(u.holders) > 0 && !u.idleSince.IsZero() && time.Since(u.idleSince) < 2*uploadDelay
}

// extend returns a model with the uploaded LoRAs of its specs, or nothing if none may be copied now. The
// result interrupts no other copy.
func (u *uploadCopies) extend(m copyplan.Model, first, second *pb.DeploymentSpec) []copyplan.Model {
	ids := append(uploadedLoRAs(first), uploadedLoRAs(second)...)
	if len(ids) == 0 || u.idleSince.IsZero() || time.Since(u.idleSince) < uploadDelay {
		return nil
	}
	m.Files, m.IsDiffusion = slices.Concat(m.Files, ids), false
	return []copyplan.Model{m}
}

func (u *uploadCopies) has(id string) bool {
	_, ok := u.holders[id]
	return ok
}

// uploadedLoRAs returns the digests of the client LoRAs of a spec, which may be nil.
func uploadedLoRAs(spec *pb.DeploymentSpec) (ids []string) {
	for _, l := range spec.GetLoras() {
		if l.GetBrought() {
			ids = append(ids, l.GetId())
		}
	}
	return ids
}
