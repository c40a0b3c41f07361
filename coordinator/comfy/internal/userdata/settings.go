// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package userdata

import (
	"context"
	"errors"
	"io"
	"net/http"
	"os"
	"time"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
	"github.com/distorch/distorch/coordinator/comfy/internal/python"
	"github.com/distorch/distorch/coordinator/comfy/internal/reply"
	"github.com/distorch/distorch/coordinator/farm/pyjson"
)

const settingsFile = "comfy.settings.json"

// settingsTimeout limits a download of the settings, for which the dispatcher's start and ComfyUI's page wait.
const settingsTimeout = 3 * time.Second

// connectionSetting is the node pack's line with a secret. The pack reads the settings
// of the ComfyUI that it runs in, and this port knows no password: it is not kept.
const connectionSetting = "distorch.connection"

const connectionElsewhere = connectionSetting + " was not saved: this page belongs to the coordinator, and the node pack reads the setting of the ComfyUI worker that it runs in. " +
	"Open that worker's own page (`distorch comfy list` has its address) and set it there, or write the line into distorch.txt in its user directory."

// settings reads what POST /settings wrote. s.settingsMu is held.
func (s *Store) settings(ctx context.Context) (*jsonvalue.Object, error) {
	ctx, cancel := context.WithTimeout(ctx, settingsTimeout)
	defer cancel()
	f, err := s.mirror.read(ctx, settingsFile)
	if errors.Is(err, os.ErrNotExist) {
		return &jsonvalue.Object{}, nil
	}
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()
	b, err := io.ReadAll(io.LimitReader(f, s.cfg.MaxBodyBytes))
	if err != nil {
		return nil, err
	}
	v, err := jsonvalue.Compact(b)
	if err != nil {
		return &jsonvalue.Object{}, nil //nolint:nilerr // a broken file is as none, for ComfyUI too
	}
	o, err := jsonvalue.ReadObject(v)
	if err != nil {
		return &jsonvalue.Object{}, nil //nolint:nilerr // likewise
	}
	return o, nil
}

// readSettings returns the settings. It returns none if they are unreadable, so that ComfyUI's page still opens.
func (s *Store) readSettings(ctx context.Context) *jsonvalue.Object {
	s.settingsMu.Lock()
	defer s.settingsMu.Unlock()
	o, err := s.settings(ctx)
	if err != nil {
		s.cfg.Log.Warn("cannot read the settings; using the defaults", "error", err)
		s.cfg.Notify("cannot read the settings, so the defaults apply: %v", err)
		return &jsonvalue.Object{}
	}
	return o.Without(connectionSetting)
}

// allSettings is GET /settings.
func (s *Store) allSettings(w http.ResponseWriter, r *http.Request) {
	reply.JSON(w, http.StatusOK, s.readSettings(r.Context()).JSON())
}

// oneSetting is GET /settings/{id}: null for an unknown one.
func (s *Store) oneSetting(w http.ResponseWriter, r *http.Request) {
	v, has := s.readSettings(r.Context()).Get(r.PathValue("id"))
	if !has {
		v = jsonvalue.Encode(nil)
	}
	reply.JSON(w, http.StatusOK, v)
}

// mergeSettings is POST /settings.
func (s *Store) mergeSettings(w http.ResponseWriter, r *http.Request) {
	if o, ok := s.cfg.ReadObject(w, r); ok {
		s.keepSettings(w, r, o.Members())
	}
}

// setSetting is POST /settings/{id}.
func (s *Store) setSetting(w http.ResponseWriter, r *http.Request) {
	b, ok := s.cfg.ReadBody(w, r)
	if !ok {
		return
	}
	v, err := jsonvalue.Compact(b)
	if err != nil {
		s.cfg.Fail(w, r, err)
		return
	}
	s.keepSettings(w, r, []jsonvalue.Member{{Name: r.PathValue("id"), Value: v}})
}

func (s *Store) keepSettings(w http.ResponseWriter, r *http.Request, members []jsonvalue.Member) {
	s.settingsMu.Lock()
	defer s.settingsMu.Unlock()
	o, err := s.settings(r.Context())
	if err != nil { // writing only the new members would lose the others
		s.refuseUnreadable(w, settingsFile, err)
		return
	}
	o, elsewhere := o.Without(connectionSetting), false
	for _, m := range members {
		if m.Name == connectionSetting {
			given, _ := python.Parse(m.Value)
			elsewhere = python.Bool(given)
			continue
		}
		o.Set(m.Name, m.Value)
	}
	if err := s.writeFile(r.Context(), settingsFile, pyjson.Restore(o.JSON())); err != nil {
		s.cfg.Fail(w, r, err)
		return
	}
	if elsewhere {
		s.cfg.Notify("%s", connectionElsewhere)
		reply.Plain(w, http.StatusBadRequest, connectionElsewhere)
		return
	}
	reply.Empty(w, http.StatusOK)
}
