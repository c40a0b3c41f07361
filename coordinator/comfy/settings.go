// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"io"
	"net/http"
	"os"

	"github.com/distorch/distorch/internal/farm/pyjson"
)

const settingsFile = "comfy.settings.json"

// connectionSetting is the node pack's line with a secret. The pack reads the settings
// of the ComfyUI that it runs in, and this port knows no password: it is not kept.
const connectionSetting = "distorch.connection"

const connectionElsewhere = connectionSetting + " was not saved: this page belongs to the coordinator, and the node pack reads the setting of the ComfyUI worker that it runs in. " +
	"Open that worker's own page (`distorch comfy list` has its address) and set it there, or write the line into distorch.txt in its user directory."

// forgetConnection removes a secret that an earlier release kept.
func (s *Server) forgetConnection() error {
	o, err := s.settings()
	if err != nil {
		return err
	}
	if clean := o.Without(connectionSetting); clean != o {
		return s.writeFile(context.Background(), settingsFile, pyjson.Restore(clean.JSON()))
	}
	return nil
}

// settings reads what POST /settings wrote. s.settingsMu is held.
func (s *Server) settings() (*object, error) {
	f, err := s.root.Open(settingsFile)
	if errors.Is(err, os.ErrNotExist) {
		return &object{}, nil
	}
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()
	b, err := io.ReadAll(io.LimitReader(f, s.cfg.MaxUploadBytes))
	if err != nil {
		return nil, err
	}
	v, err := compact(b)
	if err != nil {
		return &object{}, nil //nolint:nilerr // a broken file is as none, for ComfyUI too
	}
	o, err := readObject(v)
	if err != nil {
		return &object{}, nil //nolint:nilerr // likewise
	}
	return o, nil
}

func (s *Server) readSettings(w http.ResponseWriter, r *http.Request) (*object, bool) {
	s.settingsMu.Lock()
	defer s.settingsMu.Unlock()
	o, err := s.settings()
	if err != nil {
		s.trouble(w, r, err)
		return nil, false
	}
	return o, true
}

// allSettings is GET /settings.
func (s *Server) allSettings(w http.ResponseWriter, r *http.Request) {
	if o, ok := s.readSettings(w, r); ok {
		answer(w, http.StatusOK, o.JSON())
	}
}

// oneSetting is GET /settings/{id}: null for an unknown one.
func (s *Server) oneSetting(w http.ResponseWriter, r *http.Request) {
	o, ok := s.readSettings(w, r)
	if !ok {
		return
	}
	v, has := o.Get(r.PathValue("id"))
	if !has {
		v = encode(nil)
	}
	answer(w, http.StatusOK, v)
}

// mergeSettings is POST /settings.
func (s *Server) mergeSettings(w http.ResponseWriter, r *http.Request) {
	if o, ok := s.readJSON(w, r); ok {
		s.keepSettings(w, r, o.Members())
	}
}

// setSetting is POST /settings/{id}.
func (s *Server) setSetting(w http.ResponseWriter, r *http.Request) {
	b, ok := s.body(w, r)
	if !ok {
		return
	}
	v, err := compact(b)
	if err != nil {
		s.trouble(w, r, err)
		return
	}
	s.keepSettings(w, r, []member{{Name: r.PathValue("id"), Value: v}})
}

func (s *Server) keepSettings(w http.ResponseWriter, r *http.Request, members []member) {
	s.settingsMu.Lock()
	defer s.settingsMu.Unlock()
	o, err := s.settings()
	elsewhere := false
	if err == nil {
		for _, m := range members {
			if m.Name == connectionSetting {
				given, _ := parse(m.Value)
				elsewhere = pyBool(given)
				continue
			}
			o.Set(m.Name, m.Value)
		}
		err = s.writeFile(r.Context(), settingsFile, pyjson.Restore(o.JSON()))
	}
	if err != nil {
		s.trouble(w, r, err)
		return
	}
	if elsewhere {
		s.note("%s", connectionElsewhere)
		plain(w, http.StatusBadRequest, connectionElsewhere)
		return
	}
	empty(w, http.StatusOK)
}
