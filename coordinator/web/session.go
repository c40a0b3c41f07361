// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"errors"
	"net"
	"net/http"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/sessions"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

const (
	// sweepInterval is how often expired codes and sessions are deleted. They stop working on time regardless.
	sweepInterval = 10 * time.Minute
	// directoryTimeout bounds the wait until Clients has seen a session's creation or deletion.
	directoryTimeout = 2 * time.Second
)

// pageScopes returns the scopes that a session can have.
func pageScopes() []string {
	return []string{string(coordinator.ScopeWatch), string(coordinator.ScopeOperate), string(coordinator.ScopeInvite)}
}

func (s *Server) accessRoutes() []route {
	watch, invite := coordinator.ScopeWatch, coordinator.ScopeInvite
	return []route{
		{method: "POST", pattern: "/v1/links", scope: watch, serve: s.createClientLink},
		{method: "POST", pattern: "/v1/session", open: true, serve: s.signIn},
		{method: "DELETE", pattern: "/v1/session", scope: watch, serve: s.signOut},
		{method: "POST", pattern: "/v1/invites", scope: invite, serve: s.createInvite},
		{method: "GET", pattern: "/v1/invites/{id}", scope: invite, serve: s.invite},
		{method: "DELETE", pattern: "/v1/invites/{id}", scope: invite, serve: s.revokeInvite},
	}
}

var errNoStore = fail(CodeUnavailable, "this endpoint has no access to the cluster's state; use a coordinator's endpoint")

func (s *Server) sessions() (sessions.Manager, error) {
	if s.cfg.Dashboard.Store == nil {
		return sessions.Manager{}, errNoStore
	}
	return sessions.Manager{Store: s.cfg.Dashboard.Store, Now: time.Now}, nil
}

// unavailableError reports a failure of the store as temporary, so that the caller retries.
func unavailableError(err error) error { return fail(CodeUnavailable, "%v", err) }

func (s *Server) createLink(ctx context.Context, by sessions.Issuer, scopes []string) (*pb.CreateLinkResponse, error) {
	manager, err := s.sessions()
	if err != nil {
		return nil, err
	}
	code, expires, err := manager.CreateCode(ctx, by, scopes)
	if err != nil {
		return nil, unavailableError(err)
	}
	page := s.cfg.Dashboard.Page
	return &pb.CreateLinkResponse{Code: code, Scopes: scopes, ExpiresUnix: expires.Unix(), Origins: page.Origins, PhoneUrls: page.phoneURLs()}, nil
}

// LinkService returns the gRPC service with which operators create links to the page.
func (s *Server) LinkService() pb.PageServer { return linkService{server: s} }

type linkService struct {
	pb.UnimplementedPageServer
	server *Server
}

// CreateLink implements distorchv1.PageServer. Every link has the scope watch, which the page needs.
func (l linkService) CreateLink(ctx context.Context, req *pb.CreateLinkRequest) (*pb.CreateLinkResponse, error) {
	peer, err := identity.PeerFromContext(ctx)
	if err != nil {
		return nil, status.Error(codes.Unauthenticated, err.Error())
	}
	if peer.Role != identity.RoleOperator {
		return nil, status.Errorf(codes.PermissionDenied, "%s may not create a link to the page: this call requires an operator's certificate", peer)
	}
	asked := req.GetScopes()
	for _, scope := range asked {
		if !slices.Contains(pageScopes(), scope) {
			return nil, status.Errorf(codes.InvalidArgument, "scope %.40q: a link can have watch, operate and invite", scope)
		}
	}
	scopes := slices.DeleteFunc(pageScopes(), func(scope string) bool {
		return len(asked) > 0 && scope != string(coordinator.ScopeWatch) && !slices.Contains(asked, scope)
	})
	link, err := l.server.createLink(ctx, sessions.Issuer{}, scopes)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return link, nil
}

// createClientLink creates a link for the holder of a connection line. A session may not, because
// it could otherwise renew itself without end.
func (s *Server) createClientLink(w http.ResponseWriter, r *http.Request, c Client) error {
	if c.isSession {
		return fail(CodeForbidden, "a page cannot create links; run `distorch open` for a new one")
	}
	hash, _ := bearerHash(r)
	link, err := s.createLink(r.Context(), sessions.Issuer{Name: c.Name, SecretHash: hash[:]}, []string{string(coordinator.ScopeWatch)})
	if err != nil {
		return err
	}
	writeJSON(w, http.StatusOK, map[string]any{
		"code": link.Code, "scopes": link.Scopes, "expires": time.Unix(link.ExpiresUnix, 0).UTC(),
		"origins": append([]string{}, link.Origins...), "phone_urls": append([]string{}, link.PhoneUrls...),
	})
	return nil
}

// signIn exchanges a link's code for a session.
func (s *Server) signIn(w http.ResponseWriter, r *http.Request, _ Client) error {
	if err := s.checkBrowser(r); err != nil {
		return err
	}
	var body struct {
		Code string `json:"code"`
	}
	if err := s.readJSON(w, r, "a link's code", &body); err != nil {
		return err
	}
	session, err := s.redeem(r, body.Code)
	if err != nil {
		return err
	}
	s.log.Info("browser signed in", "session", session.Name, "scopes", session.Scopes, "from", r.RemoteAddr)
	s.awaitDirectory(r.Context(), identity.SecretHash(session.Token), true)
	writeJSON(w, http.StatusOK, map[string]any{"name": session.Name, "token": session.Token, "scopes": session.Scopes, "expires": session.Expires.UTC()})
	return nil
}

// redeem redeems a code within the limit on failed attempts.
func (s *Server) redeem(r *http.Request, code string) (sessions.Session, error) {
	manager, err := s.sessions()
	if err != nil {
		return sessions.Session{}, err
	}
	address, _, err := net.SplitHostPort(r.RemoteAddr)
	if err != nil {
		address = r.RemoteAddr
	}
	if s.failures.IsBlocked(address, time.Now()) {
		return sessions.Session{}, fail(CodeBusy, "too many sign-ins from %s have failed; wait a few seconds and open the link again", address)
	}
	allowed := pageScopes()
	if isPlainHTTP(r) { // others on the network can read this token, and could use it over HTTPS
		allowed = []string{string(coordinator.ScopeWatch)}
	}
	session, err := manager.Redeem(r.Context(), code, allowed)
	switch {
	case errors.Is(err, sessions.ErrMalformed):
		return session, fail(CodeBadRequest, "%v", err)
	case errors.Is(err, sessions.ErrUnknown), errors.Is(err, sessions.ErrExpired), errors.Is(err, sessions.ErrOrphaned):
		s.failures.Record(address, time.Now())
		return session, fail(CodeUnauthenticated, "%v", err)
	case err != nil:
		return session, unavailableError(err)
	}
	return session, nil
}

// signOut ends the session that calls it.
func (s *Server) signOut(w http.ResponseWriter, r *http.Request, c Client) error {
	if !c.isSession {
		return fail(CodeBadRequest, "the token of client %s is not a page's session; end it with `distorch token revoke %[1]s`", c.Name)
	}
	manager, err := s.sessions()
	if err != nil {
		return err
	}
	if err := manager.End(r.Context(), c.Name); err != nil {
		return unavailableError(err)
	}
	hash, _ := bearerHash(r)
	s.awaitDirectory(r.Context(), hash, false)
	writeJSON(w, http.StatusOK, struct{}{})
	return nil
}

// awaitDirectory waits until Clients knows a token, or has forgotten it. Clients follows the store
// asynchronously, and the browser's next request must see the change.
func (s *Server) awaitDirectory(ctx context.Context, hash secretHash, wantKnown bool) {
	ctx, cancel := context.WithTimeout(ctx, directoryTimeout)
	defer cancel()
	for {
		if _, isKnown := s.cfg.Clients.Client(hash); isKnown == wantKnown || !backoff.Sleep(ctx, 2*time.Millisecond) {
			return
		}
	}
}

// sweepSessions deletes expired codes and sessions until ctx ends.
func (s *Server) sweepSessions(ctx context.Context) {
	manager, err := s.sessions()
	for err == nil && backoff.Sleep(ctx, sweepInterval) {
		if err := manager.Sweep(ctx); err != nil {
			s.log.Debug("cannot delete expired sessions", "error", err)
		}
	}
}
