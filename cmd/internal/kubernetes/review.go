// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
)

// Audience is whom the tokens of pods that join are for.
const Audience = "distorch"

// Pod is the owner of a token, according to the API server.
type Pod struct {
	Account string // namespace/name of its service account
	Name    string
	UID     string
	Node    string // that it runs on
}

// TokenError is a token that the API server does not take.
type TokenError struct{ Reason string }

func (e *TokenError) Error() string { return e.Reason }

type tokenReview struct {
	APIVersion string `json:"apiVersion"`
	Kind       string `json:"kind"`
	Spec       struct {
		Token     string   `json:"token"`
		Audiences []string `json:"audiences"`
	} `json:"spec"`
	Status struct {
		Authenticated bool     `json:"authenticated"`
		Audiences     []string `json:"audiences"`
		Error         string   `json:"error"`
		User          struct {
			Username string              `json:"username"`
			Extra    map[string][]string `json:"extra"`
		} `json:"user"`
	} `json:"status"`
}

// Review returns the pod that owns a token. It returns a TokenError for an unusable token.
func (a *API) Review(ctx context.Context, token string) (Pod, error) {
	r := tokenReview{APIVersion: "authentication.k8s.io/v1", Kind: "TokenReview"}
	r.Spec.Token, r.Spec.Audiences = token, []string{Audience}
	if err := a.call(ctx, http.MethodPost, "/apis/authentication.k8s.io/v1/tokenreviews", r, &r); err != nil {
		return Pod{}, err
	}
	s := r.Status
	// A server that knows no audiences answers without them, for any token.
	if !s.Authenticated || !slices.Contains(s.Audiences, Audience) {
		reason := "its token is not valid, or not for the audience " + Audience
		if s.Error != "" {
			reason += fmt.Sprintf(" (%.300s)", s.Error)
		}
		return Pod{}, &TokenError{reason}
	}
	account, ok := strings.CutPrefix(s.User.Username, "system:serviceaccount:")
	if !ok {
		return Pod{}, &TokenError{fmt.Sprintf("%.100s is not a service account", s.User.Username)}
	}
	extra := func(key string) string {
		if v := s.User.Extra["authentication.kubernetes.io/"+key]; len(v) == 1 {
			return v[0]
		}
		return ""
	}
	p := Pod{Account: strings.Replace(account, ":", "/", 1), Name: extra("pod-name"), UID: extra("pod-uid"), Node: extra("node-name")}
	if p.UID == "" {
		return Pod{}, &TokenError{"its token is not bound to a pod; use a projected token"}
	}
	return p, nil
}

// HasNode reports whether Kubernetes has a node with a name.
func (a *API) HasNode(ctx context.Context, name string) (bool, error) {
	err := a.call(ctx, http.MethodGet, "/api/v1/nodes/"+name, nil, nil)
	if err != nil && !errors.Is(err, ErrNotFound) {
		return false, err
	}
	return err == nil, nil
}

// NodeLabels are the labels of a node of Kubernetes.
func (a *API) NodeLabels(ctx context.Context, name string) (map[string]string, error) {
	var node struct {
		Metadata metadata `json:"metadata"`
	}
	err := a.call(ctx, http.MethodGet, "/api/v1/nodes/"+name, nil, &node)
	return node.Metadata.Labels, err
}

// Unschedulable are the nodes that Kubernetes gives no pods, as after kubectl cordon or drain.
func (a *API) Unschedulable(ctx context.Context) ([]string, error) {
	var list struct {
		Items []struct {
			Metadata metadata `json:"metadata"`
		} `json:"items"`
	}
	err := a.call(ctx, http.MethodGet, "/api/v1/nodes?fieldSelector=spec.unschedulable%3Dtrue", nil, &list)
	names := make([]string, len(list.Items))
	for i, n := range list.Items {
		names[i] = n.Metadata.Name
	}
	return names, err
}
