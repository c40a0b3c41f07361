// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/coordinator/internal/streamer"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/model/streamdemo"
	"github.com/distorch/distorch/model/taehv"
	"github.com/distorch/distorch/store"
)

// denormaliseKey is the hyper-parameter of a TAEHV that takes the latents of the VAE, as lighttaew does.
const denormaliseKey = "denormalise"

// findDecoder returns the id of the named decoder. Without a name, it returns the only WAN decoder that suits the model.
func findDecoder(st *store.State, name string, m streamer.Model) (string, error) {
	suits := func(id string) bool {
		p, err := specs.Params(st.Models[id].Value)
		return err == nil && p.Arch() == taehv.Name && p.Traits().Latent.Channels == m.Latent.Channels && p.Traits().Latent.Pixels == m.Latent.Pixels
	}
	if m.IsDemo {
		name = cmp.Or(name, streamdemo.DecoderFile)
	}
	if name != "" {
		id, err := resolveModel(st, kindModel, name)
		if err != nil {
			return "", err
		}
		if !suits(id) {
			return "", invalid("decoder %.80s is not a TAEHV for this model's %d latent channels; use one such as taew2_1.safetensors", name, m.Latent.Channels)
		}
		_, err = checkDecoderNames(listPaths(st, id), st.Models[id].Value.GetHyperParameters())
		return id, err
	}
	var ids, found, rejected []string
	for id, name := range modelfiles.Names(st) {
		if name == streamdemo.DecoderFile || !modelfiles.IsHeld(st, id) || !suits(id) {
			continue
		}
		switch isWAN, err := checkDecoderNames(listPaths(st, id), st.Models[id].Value.GetHyperParameters()); {
		case err != nil:
			rejected = append(rejected, "; "+err.Error())
		case isWAN:
			ids, found = append(ids, id), append(found, name)
		default:
			rejected = append(rejected, "; if "+name+" was trained for WAN, set the decoder to it (--decoder)")
		}
	}
	slices.Sort(found)
	slices.Sort(rejected)
	switch len(ids) {
	case 0:
		return "", invalid("no node has a decoder for this model; put a TAEHV such as taew2_1.safetensors into a node's model folder%s", strings.Join(rejected, ""))
	case 1:
		return ids[0], nil
	}
	return "", invalid("several decoders suit this model; set the decoder to one of %s", strings.Join(found, ", "))
}

// checkDecoderNames reports whether a TAEHV's file has the name of a WAN decoder. It returns an error if a name
// shows that the colours would be wrong. The decoders of several models have equal headers.
func checkDecoderNames(paths []string, hyperParameters map[string]string) (isWAN bool, err error) {
	takesVAELatents := hyperParameters[denormaliseKey] == "true"
	for _, path := range paths {
		name := naming.Base(path)
		has := func(word string) bool { return strings.Contains(strings.ToLower(name), word) }
		const mismatch = "decoder %s is named as a %s decoder, but its dtype or metadata is that of a %s decoder, so the colours could be wrong; use the published file, or set its metadata key latent_space to %q"
		switch {
		case has("lighttaew") && !takesVAELatents:
			return false, invalid(mismatch, name, "lighttaew", "taew", "vae")
		case has("taew") && !has("lighttaew") && takesVAELatents:
			return false, invalid(mismatch, name, "taew", "lighttaew", "model")
		case has("taew"):
			isWAN = true
		case slices.ContainsFunc([]string{"taehv", "taecvx", "taeos"}, has):
			return false, invalid("%s has the name of a decoder for HunyuanVideo, CogVideoX or Open-Sora, which gives wrong colours for WAN; use taew2_1.safetensors", name)
		}
	}
	return isWAN, nil
}

// listPaths returns the paths of all copies of a file, or its recorded name if no node has it.
func listPaths(st *store.State, id string) []string {
	for _, m := range modelfiles.List(st) {
		if m.ID == id && len(m.Paths) > 0 {
			return m.Paths
		}
	}
	return []string{st.Models[id].Value.GetName()}
}
