// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/farm/queueview"
	"github.com/distorch/distorch/store/records"
)

const (
	maxAllowedRoutes = 1000
	maxRefusedRoutes = 16
	// refusalLifetime is how long a refused prefix is reported after its last request.
	refusalLifetime = 10 * time.Minute
	allowCommand    = "distorch comfy routes allow "
)

// routePrefix matches a prefix that can be allowed. A shell interprets none of its characters.
var routePrefix = regexp.MustCompile(`^(/[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}){1,8}$`)

// trimAPI returns a path without the prefix /api, under which ComfyUI serves every route a second time.
func trimAPI(at string) string {
	for at == "/api" || strings.HasPrefix(at, "/api/") {
		at = at[len("/api"):]
	}
	return at
}

// firstSegment returns "/vhs" for "/api/vhs/viewvideo".
func firstSegment(at string) string {
	segment, _, _ := strings.Cut(strings.TrimPrefix(trimAPI(at), "/"), "/")
	return "/" + segment
}

// isAdminRoute reports whether a path belongs to distorch's node pack or to ComfyUI-Manager. Those routes install
// software and change a worker's setup.
func isAdminRoute(at string) bool {
	return slices.Contains([]string{"/distorch", "/manager", "/customnode", "/snapshot", "/externalmodel", "/comfyui_manager", "/v2"}, strings.ToLower(firstSegment(at)))
}

// routeAllowance holds the path prefixes of node packs that an administrator has allowed, and those that were
// recently refused. It is safe for concurrent use.
type routeAllowance struct {
	// own has the first segments of ComfyUI's own routes. It does not change.
	own     map[string]bool
	writeMu sync.Mutex // orders the changes

	mu      sync.Mutex
	allowed []string             // sorted; replaced, never modified
	refused map[string]time.Time // the last request, by first segment
}

// isReserved reports whether no allowance can forward a path.
func (a *routeAllowance) isReserved(at string) bool {
	return isAdminRoute(at) || a.own[strings.ToLower(firstSegment(at))]
}

// admit reports whether a path is allowed, and otherwise records the refusal.
func (a *routeAllowance) admit(at string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if slices.ContainsFunc(a.allowed, func(prefix string) bool { return strings.HasPrefix(trimAPI(at)+"/", prefix+"/") }) {
		return true
	}
	a.expireRefusals()
	segment := firstSegment(at)
	if _, isKnown := a.refused[segment]; routePrefix.MatchString(segment) && (isKnown || len(a.refused) < maxRefusedRoutes) {
		a.refused[segment] = time.Now()
	}
	return false
}

// expireRefusals deletes the refusals that are older than refusalLifetime. a.mu is held.
func (a *routeAllowance) expireRefusals() {
	maps.DeleteFunc(a.refused, func(_ string, last time.Time) bool { return time.Since(last) > refusalLifetime })
}

func (a *routeAllowance) describe() queueview.Routes {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.expireRefusals()
	return queueview.Routes{Allowed: append([]string{}, a.allowed...), Refused: append([]string{}, slices.Sorted(maps.Keys(a.refused))...)}
}

func (a *routeAllowance) setAllowed(prefixes []string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.allowed = prefixes
	maps.DeleteFunc(a.refused, func(segment string, _ time.Time) bool {
		return slices.ContainsFunc(prefixes, func(prefix string) bool { return firstSegment(prefix) == segment })
	})
}

// restore reads the record that Server.changeRoutes has written.
func (a *routeAllowance) restore(record []byte) error {
	var prefixes []string
	if err := json.Unmarshal(record, &prefixes); err != nil {
		return err
	}
	a.setAllowed(prefixes)
	return nil
}

// troubles returns a warning with the command that allows the refused prefixes, if there are any.
func (a *routeAllowance) troubles() []queueview.Trouble {
	refused := a.describe().Refused
	if len(refused) == 0 {
		return nil
	}
	return []queueview.Trouble{{
		Level: "warning", What: "Requests for routes of node packs were refused: " + strings.Join(refused, ", ") + ".",
		Fix:     "Allow those of packs that you trust. Every client of the endpoint can then call them.",
		Command: allowCommand + strings.Join(refused, " "),
	}}
}

// applyChange returns the allowed prefixes after a change.
func (a *routeAllowance) applyChange(change queueview.RouteChange) ([]string, error) {
	normalise := func(prefix string) string { return trimAPI("/" + strings.Trim(prefix, "/")) }
	allowed := a.describe().Allowed
	for _, given := range change.Deny {
		denied, count := normalise(given), len(allowed)
		allowed = slices.DeleteFunc(allowed, func(prefix string) bool { return strings.HasPrefix(prefix+"/", denied+"/") })
		if i := slices.IndexFunc(allowed, func(prefix string) bool { return strings.HasPrefix(denied, prefix+"/") }); i >= 0 {
			return nil, fmt.Errorf("%.200q is a part of the allowed prefix %s; deny that, and allow the routes that you need", given, allowed[i])
		}
		if len(allowed) == count {
			return nil, fmt.Errorf("%.200q is not allowed; `distorch comfy routes` lists the allowed prefixes", given)
		}
	}
	for _, given := range change.Allow {
		switch prefix := normalise(given); {
		case !routePrefix.MatchString(prefix):
			return nil, fmt.Errorf("%.200q is no path prefix of a node pack; give one such as /vhs or /vhs/viewvideo", given)
		case a.isReserved(prefix):
			return nil, fmt.Errorf("%s belongs to ComfyUI, ComfyUI-Manager or distorch, and cannot be allowed; use it in a worker's own ComfyUI", prefix)
		default:
			allowed = append(allowed, prefix)
		}
	}
	slices.Sort(allowed)
	if allowed = slices.Compact(allowed); len(allowed) > maxAllowedRoutes {
		return nil, fmt.Errorf("at most %d prefixes can be allowed; use shorter ones", maxAllowedRoutes)
	}
	return allowed, nil
}

// changeRoutes is POST /v1/queue/routes. It stores the allowance before it takes effect.
func (s *Server) changeRoutes(w http.ResponseWriter, r *http.Request) {
	if !IsOperator(r.Context()) {
		farmError(w, http.StatusForbidden, "forbidden", "only an operator can allow the routes of node packs")
		return
	}
	var change queueview.RouteChange
	if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, smallBody)).Decode(&change); err != nil {
		farmError(w, http.StatusBadRequest, "bad_request", "cannot read the prefixes: %v", err)
		return
	}
	s.routes.writeMu.Lock()
	defer s.routes.writeMu.Unlock()
	allowed, err := s.routes.applyChange(change)
	if err != nil {
		farmError(w, http.StatusBadRequest, "bad_request", "%v", err)
		return
	}
	if err := s.writer.Submit(records.Change{Key: routesKey, Value: encode(allowed)}).Wait(); err != nil {
		farmError(w, http.StatusServiceUnavailable, "unavailable", "cannot record the allowed routes: %v", err)
		return
	}
	s.routes.setAllowed(allowed)
	s.log.Info("changed the allowed routes of node packs", "caller", Caller(r.Context()), "allowed", allowed)
	farmJSON(w, http.StatusOK, s.routes.describe())
}
