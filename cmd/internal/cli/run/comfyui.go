// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"image/png"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/comfyui"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/demo"
)

// comfyFlags configure the ComfyUI that encodes the prompt and decodes the result.
type comfyFlags struct {
	address  string
	negative string
	clips    []string
	vae      string
}

func (c *comfyFlags) add(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.StringVar(&c.address, "comfy", "", "`URL` of a ComfyUI with distorch's node pack, which encodes the prompt and decodes the result")
	flags.StringVar(&c.negative, "negative", "", "the negative prompt `text`, with --comfy and --cfg")
	flags.StringArrayVar(&c.clips, "clip", nil, "text encoder `file` in that ComfyUI; repeatable (default: the model's usual ones)")
	flags.StringVar(&c.vae, "vae", "", "VAE `file` in that ComfyUI (default: the model's usual one)")
}

func (c *comfyFlags) check(prompt string) error {
	switch {
	case c.address == "" && (c.negative != "" || len(c.clips) > 0 || c.vae != ""):
		return errors.New("--negative, --clip and --vae need a ComfyUI; give its address with --comfy")
	case c.address != "" && prompt == "":
		return errors.New("--comfy encodes a --prompt; give one")
	}
	return nil
}

// Nodes of the prompts that a ComfyUI gets.
const (
	nodeModel    = "model"
	nodeClip     = "clip"
	nodePositive = "positive"
	nodeNegative = "negative"
	nodeLatent   = "latent"
	nodeVAE      = "vae"
	nodePicture  = "image"
	nodeVideo    = "video"
	nodeSave     = "save"
)

// encode has the ComfyUI make the conditioning file of a text, and gives the file's
// name here; it is to be removed.
func (c *comfyFlags) encode(ctx context.Context, m sampler.Model, prompt string, negative bool) (string, error) {
	at, err := comfyui.New(c.address)
	if err != nil {
		return "", cmdutil.UsageError(err)
	}
	nodes := map[string]comfyui.Node{
		nodeModel: {Class: "DistorchLoadDiffusionModel", Inputs: map[string]any{"model": m.Name, "dtype": "default", "virtual_vram_gb": 0, "allocation": ""}},
		nodeSave:  {Class: "DistorchSaveConditioning", Inputs: map[string]any{"model": comfyui.From(nodeModel, 0), "positive": comfyui.From(nodePositive, 0), "filename_prefix": "distorch/text"}},
	}
	text := func(s string) comfyui.Node {
		return comfyui.Node{Class: "CLIPTextEncode", Inputs: map[string]any{"text": s, "clip": comfyui.From(nodeClip, 0)}}
	}
	if m.Demo {
		if c.vae != "" || len(c.clips) > 0 {
			return "", cmdutil.UsageError(errors.New("--clip and --vae: the demo model needs neither; leave them out"))
		}
		text = func(s string) comfyui.Node {
			return comfyui.Node{Class: "DistorchDemoText", Inputs: map[string]any{"prompt": s}}
		}
	} else if nodes[nodeClip], err = c.loader(ctx, at, m); err != nil {
		return "", err
	}
	nodes[nodePositive] = text(prompt)
	if negative {
		nodes[nodeNegative] = text(c.negative)
		nodes[nodeSave].Inputs["negative"] = comfyui.From(nodeNegative, 0)
	}
	files, err := at.Run(ctx, nodes, "conditioning")
	if err != nil {
		return "", comfyError(err)
	}
	content, err := at.Fetch(ctx, files[0])
	if err != nil {
		return "", comfyError(err)
	}
	f, err := os.CreateTemp("", "distorch-text-*.safetensors")
	if err != nil {
		return "", err
	}
	_, err = f.Write(content)
	if err = errors.Join(err, f.Close()); err != nil {
		return "", errors.Join(err, os.Remove(f.Name()))
	}
	return f.Name(), nil
}

// loader is the node that loads the model's text encoders.
func (c *comfyFlags) loader(ctx context.Context, at *comfyui.Client, m sampler.Model) (comfyui.Node, error) {
	var none comfyui.Node
	if m.Companions.Type == "" {
		return none, cmdutil.InfeasibleError(fmt.Errorf("--comfy: distorch does not know the text encoders of %s; save the prompt in ComfyUI with Save Conditioning (distorch) and give the file with --conditioning", m.Variant))
	}
	want := m.Companions.Encoders
	class := []string{"CLIPLoader", "DualCLIPLoader", "TripleCLIPLoader"}[len(want)-1]
	input := func(i int) string {
		if len(want) == 1 {
			return "clip_name"
		}
		return fmt.Sprintf("clip_name%d", i+1)
	}
	if n := len(c.clips); n > 0 && n != len(want) {
		return none, cmdutil.UsageError(fmt.Errorf("--clip %d times: %s has %d text encoders (%s)", n, m.Variant, len(want), strings.Join(want, ", ")))
	}
	there, err := at.Choices(ctx, class, input(0))
	if err != nil {
		return none, comfyError(err)
	}
	node := comfyui.Node{Class: class, Inputs: map[string]any{}}
	if len(want) < 3 {
		node.Inputs["type"] = m.Companions.Type
	}
	for i, part := range want {
		name, ok := comfyui.Pick(there, part)
		if len(c.clips) > 0 {
			name, ok = c.clips[i], true
		}
		if !ok {
			return none, cmdutil.NotFoundError(fmt.Errorf("--comfy: that ComfyUI has no text encoder %s in models/text_encoders, which %s takes; put it there, or name the file with --clip", part, m.Variant))
		}
		node.Inputs[input(i)] = name
	}
	return node, nil
}

// checkDecoder checks, before any step is made, that the ComfyUI has what decode needs.
func (c *comfyFlags) checkDecoder(ctx context.Context, m sampler.Model) error {
	if m.Demo {
		return nil
	}
	at, err := comfyui.New(c.address)
	if err != nil {
		return cmdutil.UsageError(err)
	}
	_, err = c.vaeFile(ctx, at, m)
	return err
}

// vaeFile is the model's VAE as that ComfyUI calls it.
func (c *comfyFlags) vaeFile(ctx context.Context, at *comfyui.Client, m sampler.Model) (string, error) {
	there, err := at.Choices(ctx, "VAELoader", "vae_name")
	if err != nil {
		return "", comfyError(err)
	}
	if c.vae != "" {
		if !slices.Contains(there, c.vae) {
			return "", cmdutil.NotFoundError(fmt.Errorf("--vae %s: that ComfyUI has no such file in models/vae; it has %s", c.vae, cmp.Or(cmdutil.JoinFew(there), "none")))
		}
		return c.vae, nil
	}
	file, ok := comfyui.Pick(there, m.Companions.VAE)
	if !ok {
		return "", cmdutil.NotFoundError(fmt.Errorf("--comfy: that ComfyUI has no VAE %s in models/vae, which %s takes; put it there, or name the file with --vae", m.Companions.VAE, m.Variant))
	}
	return file, nil
}

// checkDecodable finds out before the first step whether the ComfyUI can decode the result.
func (f *runFlags) checkDecodable(ctx context.Context, r sampler.Request) error {
	if f.out == "" || f.comfy.address == "" {
		return nil
	}
	return f.comfy.checkDecoder(ctx, r.Model)
}

// decode has the ComfyUI decode the file of a latent. It returns one image or video, or with asFrames a
// PNG file for each frame.
func (c *comfyFlags) decode(ctx context.Context, m sampler.Model, latent []byte, asFrames bool) ([][]byte, error) {
	at, err := comfyui.New(c.address)
	if err != nil {
		return nil, cmdutil.UsageError(err)
	}
	name, err := at.Put(ctx, fmt.Sprintf("distorch-%x.latent", sha256.Sum256(latent)), latent)
	if err != nil {
		return nil, comfyError(err)
	}
	nodes := map[string]comfyui.Node{
		nodeLatent:  {Class: "LoadLatent", Inputs: map[string]any{"latent": name}},
		nodePicture: {Class: "VAEDecode", Inputs: map[string]any{"samples": comfyui.From(nodeLatent, 0), "vae": comfyui.From(nodeVAE, 0)}},
		nodeSave:    {Class: "SaveImage", Inputs: map[string]any{"images": comfyui.From(nodePicture, 0), "filename_prefix": "distorch/picture"}},
	}
	if m.Demo {
		nodes[nodePicture] = comfyui.Node{Class: "DistorchDemoPicture", Inputs: map[string]any{"samples": comfyui.From(nodeLatent, 0), "enlarge": demo.Zoom}}
	} else {
		file, err := c.vaeFile(ctx, at, m)
		if err != nil {
			return nil, err
		}
		nodes[nodeVAE] = comfyui.Node{Class: "VAELoader", Inputs: map[string]any{"vae_name": file}}
	}
	if asFrames {
		nodes[nodeSave] = comfyui.Node{Class: "PreviewImage", Inputs: map[string]any{"images": comfyui.From(nodePicture, 0)}}
	} else if m.Companions.Rate > 0 {
		nodes[nodeVideo] = comfyui.Node{Class: "CreateVideo", Inputs: map[string]any{"images": comfyui.From(nodePicture, 0), "fps": m.Companions.Rate}}
		nodes[nodeSave] = comfyui.Node{Class: "SaveVideo", Inputs: map[string]any{"video": comfyui.From(nodeVideo, 0), "filename_prefix": "distorch/video", "format": "mp4", "codec": "h264"}}
	}
	files, err := at.Run(ctx, nodes, "images")
	if err != nil {
		return nil, comfyError(err)
	}
	if !asFrames {
		files = files[:1]
	}
	contents := make([][]byte, len(files))
	for i, file := range files {
		if contents[i], err = at.Fetch(ctx, file); err != nil {
			return nil, comfyError(err)
		}
	}
	return contents, nil
}

// comfyError gives an error its exit code.
func comfyError(err error) error {
	if _, ok := errors.AsType[*comfyui.UnreachableError](err); ok {
		return cmdutil.UnreachableError(err)
	}
	return err
}

// asJPEG is a picture that ComfyUI wrote as PNG.
func asJPEG(content []byte) ([]byte, error) {
	img, err := png.Decode(bytes.NewReader(content))
	if err != nil {
		return nil, fmt.Errorf("decode the image from ComfyUI: %w", err)
	}
	return encodeJPEG(img)
}

// writeDecoded writes what the ComfyUI makes of the latent. Where it makes nothing, the latent
// is kept.
func (f *runFlags) writeDecoded(ctx context.Context, r sampler.Request, to *cmdutil.OutFile, latent []byte) error {
	files, err := f.comfy.decode(ctx, r.Model, latent, false)
	if err == nil && isJPEGName(to.Path) {
		files[0], err = asJPEG(files[0])
	}
	if err == nil {
		return to.Commit(files[0])
	}
	to.Abort()
	name := unusedName(strings.TrimSuffix(to.Path, filepath.Ext(to.Path)), ".latent")
	if written := os.WriteFile(name, latent, 0o666); written != nil {
		return errors.Join(err, written)
	}
	return fmt.Errorf("%w; the latent is in %s", err, name)
}
