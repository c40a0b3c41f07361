// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/fstest"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/sessions"
	"github.com/distorch/distorch/internal/base/network"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/test/support/memnet"
	"github.com/distorch/distorch/transport/identity"
)

const ingress = "https://distorch.example.com"

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// inviter creates join tokens as a coordinator does.
type inviter struct {
	Control
	creds *identity.Credentials
	store *store.Store
}

func (i inviter) CreateToken(ctx context.Context, req *pb.CreateTokenRequest) (*pb.CreateTokenResponse, error) {
	if req.GetCoordinator() || req.GetClient() != "" || req.GetUses() > 1 {
		return nil, fail(CodeInternal, "an invitation asked for %v", req)
	}
	token := must(i.creds.NewToken([]string{"192.168.1.10:7801"}))
	return &pb.CreateTokenResponse{Token: must(token.Text())}, i.store.CreateToken(ctx, token.ID, token.SecretHash(), req.GetTtl().AsDuration(), 1)
}

func (i inviter) RevokeToken(ctx context.Context, req *pb.RevokeTokenRequest) (*pb.RevokeTokenResponse, error) {
	return &pb.RevokeTokenResponse{}, i.store.RevokeJoinToken(ctx, req.GetJoinTokenId())
}

// accessRig is an endpoint with a real store, a page and a port for phones.
type accessRig struct {
	*rig
	store *store.Store
	phone *rig
}

func newAccessRig(t *testing.T, api *api) accessRig {
	t.Helper()
	dir := must(identity.OpenDir(filepath.Join(t.TempDir(), "data")))
	ca := must(dir.InitCluster(time.Now()))
	must(dir.Ensure(ca, identity.SlotEtcd, identity.Subject{Role: identity.RoleEtcd, Name: "etcd"}, time.Now()))
	creds := must(dir.Ensure(ca, identity.SlotCoordinator, identity.Subject{Role: identity.RoleCoordinator, Name: "coordinator"}, time.Now()))
	ctx := network.With(t.Context(), new(memnet.Network))
	etcd := must(store.StartEmbedded(ctx, store.EmbeddedConfig{
		Dir: filepath.Join(dir.Path(), "etcd"), Address: "127.0.0.1:0", PeerAddress: "127.0.0.1:0", Cluster: ca.Cluster(), Volatile: true,
		CertFile: dir.CertFile(identity.SlotEtcd), KeyFile: dir.KeyFile(identity.SlotEtcd), CAFile: dir.CAFile(),
	}))
	t.Cleanup(func() { etcd.Close() })
	st := must(store.Open(ctx, store.Config{Endpoints: etcd.Endpoints(), TLS: creds.ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}})}))
	t.Cleanup(func() { st.Close() })
	directory := NewDirectory()
	var following sync.WaitGroup
	following.Go(func() { directory.Run(ctx, st) })
	t.Cleanup(following.Wait)

	plain := must(net.Listen("tcp", "127.0.0.1:0"))
	r := newRig(t, func(c *Config) {
		c.Clients, c.Control = directory, inviter{c.Control, creds, st}
		c.Dashboard = Dashboard{Store: st, Page: Page{
			Files:   fstest.MapFS{"index.html": {Data: []byte("<title>distorch</title>")}, "app.js": {Data: []byte("start()")}},
			Origins: []string{ingress}, Listener: plain, Addresses: func() []string { return []string{"studio.lan:7805"} },
		}}
	})
	r.api = api
	phone := *r
	phone.address = plain.Addr().String()
	return accessRig{r, st, &phone}
}

// addClient stores a client whose secret is its name.
func (r accessRig) addClient(name string, ttl time.Duration, scopes ...string) {
	hash := identity.SecretHash(name)
	must(store.Put(r.Context(), r.store, store.ClientKey(name), &pb.ClientRecord{Name: name, SecretHash: hash[:], Scopes: scopes, ExpiresUnix: time.Now().Add(ttl).Unix()}))
	until(r, "the client to be known", func() bool { _, ok := r.server.cfg.Clients.Client(hash); return ok })
}

// sessionsAt returns the sessions as a coordinator sees them whose clock is ahead by an offset.
func (r accessRig) sessionsAt(offset time.Duration) sessions.Manager {
	return sessions.Manager{Store: r.store, Now: func() time.Time { return time.Now().Add(offset) }}
}

func (r accessRig) newCode(scopes ...string) string {
	return must(r.server.createLink(r.Context(), sessions.Issuer{}, scopes)).Code
}

type sessionReply struct {
	Token   string
	Scopes  []string
	Expires time.Time
}

func codeBody(code string) []byte { return []byte(`{"code":"` + code + `"}`) }

// expectJSON makes a call, checks its status and decodes its answer.
func expectJSON[T any](r *rig, status int, token, method, path string, body []byte) (v T) {
	r.Helper()
	a := r.do(token, method, path, body)
	if err := json.Unmarshal(a.body, &v); err != nil || a.status != status {
		r.Fatalf("%s %s: %d %s, want %d", method, path, a.status, a.body, status)
	}
	return v
}

func (r *rig) signIn(code string) sessionReply {
	r.Helper()
	return expectJSON[sessionReply](r, 200, "", "POST", "/v1/session", codeBody(code))
}

func (r *rig) expectRefusal(status int, text, token, method, path string, body []byte) {
	r.Helper()
	if a := r.do(token, method, path, body); a.status != status || method != "HEAD" && !strings.Contains(a.failure(r).Message, text) {
		r.Errorf("%s %s: %d %s, want %d with %q", method, path, a.status, a.body, status, text)
	}
}

// accessAnswers covers the routes of links, sessions and invitations. They share one etcd.
func (r *rig) accessAnswers() {
	a := newAccessRig(r.T, r.api)
	for _, check := range []func(){
		a.checkLinkWorksOnce, a.checkBadLinks, a.checkClientSessions, a.checkEveryRouteNeedsItsScope, a.checkHostAndOrigin,
		a.checkPageFiles, a.checkPlainHTTP, a.checkInvites, a.checkSuspension, a.checkSweepAndBounds, a.checkFailureLimit,
	} {
		check()
	}
	r.expectRefusal(503, "no access to the cluster's state", "watch", "POST", "/v1/links", nil)
	r.expectRefusal(503, "no access to the cluster's state", "", "POST", "/v1/session", codeBody(strings.Repeat("0", 32)))
	synctest.Test(r.T, func(t *testing.T) {
		storeless := newVirtualRig(t, func(c *Config) {
			c.Clients = clients{identity.SecretHash("page"): {Name: "page", Scopes: []coordinator.Scope{coordinator.ScopeInvite}, Expires: time.Now().Add(time.Hour)}}
			c.Limits.Stall = shortStall
		})
		storeless.api = r.api
		storeless.expectRefusal(503, "no access to the cluster's state", "page", "GET", "/v1/invites/0123", nil)
		storeless.expectRefusal(503, "no access to the cluster's state", "page", "DELETE", "/v1/invites/0123", nil)
		if got := storeless.answer(storeless.beginOnLoopback("/v1/session"), "POST", "/v1/session"); got.status != http.StatusRequestTimeout {
			t.Errorf("a code that does not arrive: %d %s", got.status, got.body)
		}
	})
}

// beginOnLoopback sends the header of a POST whose body never comes.
func (r *rig) beginOnLoopback(path string) net.Conn {
	conn := r.dial()
	must(io.WriteString(conn, "POST "+path+" HTTP/1.1\r\nHost: localhost\r\nContent-Length: 40\r\n\r\n"))
	return conn
}

func (r accessRig) checkLinkWorksOnce() {
	code := r.newCode(pageScopes()...)
	won := make(chan sessions.Session, 8)
	var racing sync.WaitGroup
	for range cap(won) { // each manager stands for another coordinator
		racing.Go(func() {
			if s, err := r.sessionsAt(0).Redeem(r.Context(), code, pageScopes()); err == nil {
				won <- s
			}
		})
	}
	racing.Wait()
	if len(won) != 1 {
		r.Fatalf("%d callers redeemed one code", len(won))
	}
	r.expectRefusal(401, "already used", "", "POST", "/v1/session", codeBody(code))

	code = r.newCode(pageScopes()...)
	stored := must(store.List(r.Context(), r.store, store.Codes())).Entries[0]
	if strings.Contains(stored.Key+stored.Value.String(), code) {
		r.Errorf("the store has the code itself: %v", stored)
	}
	r.expectRefusal(401, "unknown to this cluster", code, "GET", "/v1", nil)
	s := r.signIn(code)
	if left := time.Until(s.Expires); left < 11*time.Hour || left > 12*time.Hour || !slices.Equal(s.Scopes, pageScopes()) {
		r.Errorf("session %+v", s)
	}
	r.expectRefusal(403, "a page cannot create links", s.Token, "POST", "/v1/links", nil)
	expectJSON[struct{}](r.rig, 200, s.Token, "DELETE", "/v1/session", nil)
	r.expectRefusal(401, "revoked", s.Token, "GET", "/v1", nil)
}

func (r accessRig) checkBadLinks() {
	old, _, err := r.sessionsAt(-sessions.CodeTTL).CreateCode(r.Context(), sessions.Issuer{}, pageScopes())
	r.expectRefusal(401, "has expired, because", "", "POST", "/v1/session", codeBody(must(old, err)))
	for _, code := range []string{"", old[:31], old + "00", strings.Repeat("z", 32), "../clients/x"} {
		r.expectRefusal(400, "incomplete", "", "POST", "/v1/session", codeBody(code))
	}
	r.expectRefusal(413, "limit", "", "POST", "/v1/session", bytes.Repeat([]byte(" "), maxJSONBody+1))
}

func (r accessRig) checkClientSessions() {
	r.addClient("stored", time.Hour, "run", "deploy", "lend", "record")
	r.expectRefusal(403, "has no scope watch", "stored", "POST", "/v1/links", nil)
	r.addClient("wall", time.Hour, "run", "watch")
	r.expectRefusal(400, "distorch token revoke wall", "wall", "DELETE", "/v1/session", nil)
	newCode := func() string {
		return expectJSON[struct{ Code string }](r.rig, 200, "wall", "POST", "/v1/links", nil).Code
	}
	s, unused := r.signIn(newCode()), newCode()
	if !slices.Equal(s.Scopes, []string{"watch"}) || time.Until(s.Expires) > time.Hour {
		r.Errorf("the session exceeds its connection line: %+v", s)
	}
	if err := store.Delete(r.Context(), r.store, store.ClientKey("wall"), 0); err != nil {
		r.Fatal(err)
	}
	until(r, "the session to end with its line", func() bool { return r.do(s.Token, "GET", "/v1", nil).status == 401 })
	r.expectRefusal(401, "was revoked or has expired", "", "POST", "/v1/session", codeBody(unused))
}

// checkEveryRouteNeedsItsScope calls each route with a token that has all other scopes.
func (r accessRig) checkEveryRouteNeedsItsScope() {
	all := append([]string{"run", "deploy", "lend", "record"}, pageScopes()...)
	for _, missing := range all {
		r.addClient("without-"+missing, time.Hour, slices.DeleteFunc(slices.Clone(all), func(s string) bool { return s == missing })...)
	}
	unscoped := []string{"GET /healthz", "GET /v1", "GET /v1/openapi.yaml", "POST /v1/session"}
	for _, rt := range r.server.routes() {
		switch {
		case rt.otherScope != "":
			name := "without-" + string(rt.scope) + "-" + string(rt.otherScope) // the server learns of a changed client only later
			r.addClient(name, time.Hour, slices.DeleteFunc(slices.Clone(all), func(s string) bool { return s == string(rt.scope) || s == string(rt.otherScope) })...)
			r.expectRefusal(403, "scope "+string(rt.scope), name, rt.method, filled(rt.pattern), nil)
		case rt.scope != "" && !rt.open:
			r.expectRefusal(403, "scope "+string(rt.scope), "without-"+string(rt.scope), rt.method, filled(rt.pattern), nil)
		case rt.operator == "" && !slices.Contains(unscoped, rt.method+" "+rt.pattern):
			r.Errorf("%s %s needs no scope", rt.method, rt.pattern)
		}
	}
}

func (r *rig) sendWith(token, method, path string, body []byte, header ...string) reply {
	req := r.request(r.Context(), token, method, path, body)
	for pair := range slices.Chunk(header, 2) {
		req.Header.Set(pair[0], pair[1])
	}
	if host := req.Header.Get("Host"); host != "" {
		req.Host = host
	}
	res := must(r.client.Do(req))
	defer res.Body.Close()
	a := reply{res.StatusCode, res.Header, must(io.ReadAll(res.Body))}
	r.api.check(r.T, method, path, a)
	return a
}

func (r accessRig) checkHostAndOrigin() {
	s, code := r.signIn(r.newCode(pageScopes()...)), r.newCode("watch")
	for _, header := range [][]string{
		{"Host", "rebound.example.net"}, {"Host", "127.0.0.1.example.net"}, {"Host", "192.168.1.10:7801"}, {"Host", "distorch.example.com:8443"},
		{"Host", "rebound.example.net", "X-Forwarded-Host", "localhost"},
		{"Origin", "https://example.net"}, {"Origin", "http://127.0.0.1:8188"}, {"Origin", "null"},
	} {
		for _, c := range [][3]string{{"", "GET", "/"}, {"", "POST", "/v1/session"}, {s.Token, "GET", "/v1"}, {s.Token, "POST", "/v1/invites"}} {
			if a := r.sendWith(c[0], c[1], c[2], codeBody(code), header...); a.status != 403 || a.header.Get("Access-Control-Allow-Origin") != "" {
				r.Errorf("%s %s with %v: %d %s", c[1], c[2], header, a.status, a.body)
			}
		}
	}
	if a := r.sendWith(s.Token, "POST", "/v1/invites", nil, "Sec-Fetch-Site", "same-site"); a.status != 403 {
		r.Errorf("a request of another site: %d", a.status)
	}
	if a := r.sendWith("", "POST", "/v1/session", codeBody(code), "Host", "distorch.example.com", "Origin", ingress); a.status != 200 {
		r.Errorf("the refusals used up the code, or the Ingress is refused: %d %s", a.status, a.body)
	}
	if a := r.sendWith("stored", "GET", "/v1/nodes", nil, "Host", "any.example.net", "Origin", "app://pack"); a.status != 200 {
		r.Errorf("a released client with its own Host: %d %s", a.status, a.body)
	}
}

func (r accessRig) checkPageFiles() {
	a := r.sendWith("", "GET", "/app.js", nil, "Accept-Encoding", "gzip")
	if text := must(io.ReadAll(must(gzip.NewReader(bytes.NewReader(a.body))))); string(text) != "start()" || !strings.HasPrefix(a.header.Get("Content-Type"), "text/javascript") {
		r.Errorf("app.js: %q with %v", text, a.header)
	}
	if again := r.sendWith("", "GET", "/app.js", nil, "Accept-Encoding", "gzip", "If-None-Match", a.header.Get("ETag")); again.status != http.StatusNotModified {
		r.Errorf("a cached file: %d", again.status)
	}
	index := r.sendWith("", "GET", "/", nil, "Accept-Encoding", "identity", "Sec-Fetch-Site", "cross-site") // as from the redirect file
	policy := index.header.Get("Content-Security-Policy")
	if string(index.body) != "<title>distorch</title>" || !strings.Contains(policy, "default-src 'none'") || strings.Contains(policy, "unsafe") || index.header.Get("Set-Cookie") != "" {
		r.Errorf("index.html: %q with %v", index.body, index.header)
	}
	r.expectRefusal(404, "", "", "GET", "/missing.js", nil)
}

func (r accessRig) checkPlainHTTP() {
	if s := r.phone.signIn(r.newCode(pageScopes()...)); !slices.Equal(s.Scopes, []string{"watch"}) {
		r.Errorf("a session over plain HTTP has %v", s.Scopes)
	}
	r.addClient("everything", time.Hour, append(pageScopes(), "run", "deploy", "lend", "record")...)
	for _, rt := range r.server.routes() {
		if rt.scope != "" && rt.scope != coordinator.ScopeWatch && rt.otherScope != coordinator.ScopeWatch {
			r.phone.expectRefusal(403, "allows only the scope watch", "everything", rt.method, filled(rt.pattern), nil)
		}
	}
	for host, want := range map[string]int{"192.168.1.10:7805": 200, "studio.lan:7805": 200, "rebound.example.net:7805": 403} {
		if a := r.phone.sendWith("", "GET", "/", nil, "Host", host); a.status != want {
			r.Errorf("page.listen with Host %s: %d, want %d", host, a.status, want)
		}
	}
}

func (r accessRig) checkSuspension() {
	hash := identity.SecretHash("restored")
	must(store.Put(r.Context(), r.store, store.ClientKey("restored"), &pb.ClientRecord{
		Name: "restored", SecretHash: hash[:], Scopes: []string{"run"}, ExpiresUnix: time.Now().Add(time.Hour).Unix(), Suspended: true,
	}))
	until(r, "the client to be known", func() bool { _, ok := r.server.cfg.Clients.Client(hash); return ok })
	r.expectRefusal(401, "run `distorch token resume restored`", "restored", "GET", "/v1/deployments", nil)
	if err := store.Delete(r.Context(), r.store, store.ClientKey("restored"), 0); err != nil {
		r.Fatal(err)
	}
}

func (r accessRig) checkInvites() {
	s := r.signIn(r.newCode("watch", "invite"))
	r.expectRefusal(400, "always for one agent", s.Token, "POST", "/v1/invites", []byte(`{"coordinator":true}`))
	r.expectRefusal(404, "is unknown", s.Token, "GET", "/v1/invites/a%20b", nil)
	invite := expectJSON[struct {
		ID      string
		Systems []struct{ Join string }
	}](r.rig, 200, s.Token, "POST", "/v1/invites", nil)
	status := func() inviteStatus {
		return expectJSON[inviteStatus](r.rig, 200, s.Token, "GET", "/v1/invites/"+invite.ID, nil)
	}
	if got := status(); got.State != "waiting" {
		r.Errorf("a new invitation: %+v", got)
	}
	token := must(identity.ParseToken(strings.Split(invite.Systems[0].Join, "'")[1]))
	if err := r.store.RedeemToken(r.Context(), identity.Redemption{TokenID: token.ID, SecretHash: token.SecretHash(), Name: "den", KeyHash: "key", NodeID: "id"}); err != nil {
		r.Fatal(err)
	}
	if got := status(); got.State != "joined" || got.Machine != "den" {
		r.Errorf("a used invitation: %+v", got)
	}
	invite.ID = expectJSON[struct{ ID string }](r.rig, 200, s.Token, "POST", "/v1/invites", nil).ID
	expectJSON[struct{}](r.rig, 200, s.Token, "DELETE", "/v1/invites/"+invite.ID, nil)
	if got := status(); got.State != "expired" {
		r.Errorf("a revoked invitation: %+v", got)
	}
	if got := statusOfInvite(store.TokenStatus{Expired: true}); got.State != "expired" {
		r.Errorf("an expired invitation: %+v", got)
	}
}

func (r accessRig) checkSweepAndBounds() {
	count := func() (codes, open, others int) {
		for _, e := range must(store.List(r.Context(), r.store, store.Clients())).Entries {
			if e.Value.GetSession() {
				open++
			} else {
				others++
			}
		}
		return len(must(store.List(r.Context(), r.store, store.Codes())).Entries), open, others
	}
	sweep := func(offset time.Duration) {
		if err := r.sessionsAt(offset).Sweep(r.Context()); err != nil {
			r.Fatal(err)
		}
	}
	_, openBefore, othersBefore := count()
	sweep(sessions.CodeTTL)
	if codes, open, _ := count(); codes != 0 || open != openBefore-1 { // one belonged to the revoked line
		r.Errorf("after two minutes: %d codes and %d of %d sessions", codes, open, openBefore)
	}
	sweep(sessions.TTL)
	if _, open, others := count(); open != 0 || others != othersBefore {
		r.Errorf("after twelve hours: %d sessions and %d of %d clients", open, others, othersBefore)
	}
	operators := r.newCode("watch")
	for range sessions.MaxPerIssuer + 2 {
		must(r.server.createLink(r.Context(), sessions.Issuer{Name: "busy", SecretHash: []byte("hash")}, nil))
	}
	if codes, _, _ := count(); codes != sessions.MaxPerIssuer+1 {
		r.Errorf("%d codes are stored", codes)
	}
	r.signIn(operators)
}

func (r accessRig) checkFailureLimit() {
	until(r, "failed sign-ins to be limited", func() bool {
		return r.do("", "POST", "/v1/session", codeBody(strings.Repeat("0", 32))).status == http.StatusTooManyRequests
	})
	if failures := &r.server.failures; failures.IsBlocked("192.0.2.1", time.Now()) || failures.IsBlocked("127.0.0.1", time.Now().Add(2*time.Second)) {
		r.Error("the limit blocks another address, or does not end")
	}
}

func TestProxyMayOpenMoreConnections(t *testing.T) {
	for origins, want := range map[int]int{0: 128, 1: 384} {
		r := newRig(t, func(c *Config) { c.Dashboard.Page.Origins = []string{ingress}[:origins] })
		if got := r.server.conns.maxPerHost(); got != want {
			t.Errorf("with %d origins, one address may open %d connections, want %d", origins, got, want)
		}
	}
}

func TestLinkServiceRefusesCallersWithoutCertificate(t *testing.T) {
	_, err := newRig(t).server.LinkService().CreateLink(coordinator.OnBehalf(t.Context(), "all"), &pb.CreateLinkRequest{})
	if err == nil || asError(err).Code != CodeUnauthenticated {
		t.Errorf("got %v", err)
	}
}
