FROM python:3.15-slim
WORKDIR /wheel
# README.md has the command that builds this wheel.
COPY dist/barnacle_trio-*.whl ./
RUN pip install --no-cache-dir ./*.whl && useradd --create-home app
USER app
WORKDIR /home/app
COPY main.py .
# Use the exec form, without a shell, so that SIGTERM reaches the program.
CMD ["python", "-u", "main.py"]
