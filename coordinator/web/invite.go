// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/internal/base/joinline"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// inviteTTL is shorter than the default of `token create`, because the token is shown on a screen
// and pasted into a shell's history.
const inviteTTL = time.Hour

// tokenIssuer is the part of a coordinator that creates and revokes join tokens.
type tokenIssuer interface {
	CreateToken(context.Context, *pb.CreateTokenRequest) (*pb.CreateTokenResponse, error)
	RevokeToken(context.Context, *pb.RevokeTokenRequest) (*pb.RevokeTokenResponse, error)
}

// inviteStatus is the schema InviteStatus.
type inviteStatus struct {
	State   string    `json:"state"`
	Machine string    `json:"machine,omitempty"`
	Expires time.Time `json:"expires"`
}

// createInvite creates a join token for one agent. It reads no body, so a caller cannot ask for a
// coordinator's or a client's token.
func (s *Server) createInvite(w http.ResponseWriter, r *http.Request, c Client) error {
	if r.ContentLength != 0 {
		return fail(CodeBadRequest, "an invitation has no options: it is always for one agent; send no body, or use `distorch token create`")
	}
	version, err := s.cfg.Control.Version(r.Context(), &pb.VersionRequest{})
	if err != nil {
		return err
	}
	created, err := s.cfg.Control.CreateToken(coordinator.AsOperator(r.Context()), &pb.CreateTokenRequest{Ttl: durationpb.New(inviteTTL)})
	if err != nil {
		return err
	}
	token, err := identity.ParseToken(created.GetToken())
	if err != nil {
		return err
	}
	s.log.Info("machine invited", "token_id", token.ID, "session", c.Name)
	troubles := []live.Trouble{}
	if caution := created.GetCaution(); caution != "" {
		troubles = append(troubles, live.Trouble{Level: "error", What: "Other machines cannot reach this cluster.", Fix: joinline.FixOfCaution(caution)})
	}
	writeJSON(w, http.StatusOK, map[string]any{
		"id": token.ID, "expires": time.Now().Add(inviteTTL).UTC().Truncate(time.Second), "troubles": troubles,
		"systems": joinline.Systems(created.GetToken(), version.GetVersion()), "checks": inviteChecks(token.Addresses[0]),
	})
	return nil
}

// revokeInvite ends an invitation. One that admits no machine anyway is no error.
func (s *Server) revokeInvite(w http.ResponseWriter, r *http.Request, c Client) error {
	id := r.PathValue("id")
	_, err := s.cfg.Control.RevokeToken(coordinator.AsOperator(r.Context()), &pb.RevokeTokenRequest{JoinTokenId: id})
	if err == nil {
		s.log.Info("invitation revoked", "token_id", id, "session", c.Name)
	} else if status.Code(err) != codes.NotFound {
		return err
	}
	writeJSON(w, http.StatusOK, struct{}{})
	return nil
}

// inviteChecks returns the usual reasons why an invited machine does not appear.
func inviteChecks(address string) []live.Trouble {
	return []live.Trouble{
		{Level: "warning", What: "Did the command stop with an error?", Fix: "Its last line names the cause and the fix. The agent must keep running, so leave its terminal open."},
		{Level: "warning", What: fmt.Sprintf("Can the new machine reach %s?", address), Fix: "Connect both machines to the same network. The coordinator must accept TCP connections on ports 7800 to 7802. Run `distorch doctor` on its machine."},
		{Level: "warning", What: "Is the cause still unclear?", Fix: "Run this on the new machine.", Command: "distorch doctor"},
	}
}

// invite reports whether a machine has joined with an invitation.
func (s *Server) invite(w http.ResponseWriter, r *http.Request, _ Client) error {
	if s.cfg.Dashboard.Store == nil {
		return errNoStore
	}
	id := r.PathValue("id")
	token, err := store.TokenStatus{}, store.ErrNotFound
	if identity.ValidName(id) == nil {
		token, err = s.cfg.Dashboard.Store.TokenStatus(r.Context(), id)
	}
	if errors.Is(err, store.ErrNotFound) {
		return fail(CodeNotFound, "invitation %.40q is unknown; create a new one", id)
	}
	if err != nil {
		return unavailableError(err)
	}
	writeJSON(w, http.StatusOK, statusOfInvite(token))
	return nil
}

func statusOfInvite(token store.TokenStatus) inviteStatus {
	reply := inviteStatus{State: "waiting", Machine: token.UsedBy, Expires: token.Expires.UTC()}
	if token.UsedBy != "" {
		reply.State = "joined"
	} else if token.Expired {
		reply.State = "expired"
	}
	return reply
}
