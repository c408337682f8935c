"""Writes tiny random pipelines and some images for diffusers' scripts. It runs in their environment."""

import json
import string
import sys
from pathlib import Path
from typing import Any, Final

import diffusers
import transformers
from PIL import Image
from sklearn.datasets import load_digits

WIDTH, IMAGES = 32, 20
LETTERS: Final = [letter + end for letter in string.ascii_lowercase + string.digits for end in ("", "</w>")]
hf: Any = transformers


def write_pipelines(folder: Path, t5: Path) -> None:
    hf.set_seed(0)
    words = {word: number for number, word in enumerate(["<|startoftext|>", "<|endoftext|>", *LETTERS])}
    sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": 1, "num_attention_heads": 2}
    text = hf.CLIPTextConfig(vocab_size=len(words), bos_token_id=0, eos_token_id=1, **sizes)
    common = {
        "tokenizer": hf.CLIPTokenizer(words, [], model_max_length=77),
        "text_encoder": hf.CLIPTextModel(text),
        "vae": diffusers.AutoencoderKL(block_out_channels=[WIDTH], shift_factor=0.0),
    }
    unet = diffusers.UNet2DConditionModel(
        sample_size=8,
        block_out_channels=[WIDTH],
        down_block_types=["CrossAttnDownBlock2D"],
        up_block_types=["UpBlock2D"],
        layers_per_block=1,
        cross_attention_dim=WIDTH,
    )
    unchecked = {"safety_checker": None, "feature_extractor": None, "requires_safety_checker": False}
    scheduler = diffusers.DDPMScheduler(steps_offset=1, clip_sample=False)
    pipeline = diffusers.StableDiffusionPipeline(unet=unet, scheduler=scheduler, **common, **unchecked)
    pipeline.save_pretrained(folder / "sd")
    transformer = diffusers.FluxTransformer2DModel(
        in_channels=16,
        num_layers=1,
        num_single_layers=1,
        attention_head_dim=16,
        num_attention_heads=2,
        joint_attention_dim=hf.AutoConfig.from_pretrained(t5).d_model,
        pooled_projection_dim=WIDTH,
        axes_dims_rope=[4, 4, 8],
    )
    diffusers.FluxPipeline(
        transformer=transformer,
        scheduler=diffusers.FlowMatchEulerDiscreteScheduler(),
        text_encoder_2=hf.T5EncoderModel.from_pretrained(t5),
        tokenizer_2=hf.AutoTokenizer.from_pretrained(t5),
        **common,
    ).save_pretrained(folder / "flux")


def write_images(folder: Path) -> None:
    (folder / "images").mkdir(parents=True, exist_ok=True)
    digits = load_digits()
    with (folder / "metadata.jsonl").open("w", encoding="utf-8") as captions:
        for number in range(IMAGES):
            Image.fromarray((digits.images[number] * 15).astype("uint8")).save(folder / f"images/{number}.png")
            print(json.dumps({"file_name": f"images/{number}.png", "text": str(digits.target[number])}), file=captions)


if __name__ == "__main__":
    write_pipelines(inputs := Path(sys.argv[1]), inputs / "t5")
    write_images(inputs / "captioned")
